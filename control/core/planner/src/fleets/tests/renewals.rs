//! Nothing that a site runs changes, except through the waves or by a user's word.

use control_model::{assignment::Want, secret::Value};
use control_state::{
    access::{History, SiteChange},
    assignment,
};

use super::*;

const SECRET: (&str, &str) = ("shop", ", secrets: [{ name: pay, env: PAY }]");

impl Shops {
    fn with_secret() -> Self {
        let mut shops = Self::of(4);
        shops.set_secret("good");
        shops.apply_with("1", PILOT, SECRET).unwrap();
        shops.finish();
        shops
    }

    fn finish(&mut self) {
        self.run(20);
        self.steer(FleetStep::Promote).unwrap();
        self.run(20);
        let sites = sites(&self.world.kb, self.fleet(), self.world.now_ms);
        assert_eq!(self.fleet().rollout, None, "{sites:?}");
    }

    fn set_secret(&mut self, value: &str) {
        let (namespace, name, value) = (name("default"), name("pay"), Value::new(value.as_bytes()));
        self.world
            .one(Command::SetSecret {
                namespace,
                name,
                value,
            })
            .unwrap();
    }

    /// The number of sites whose orders bring this value.
    fn having(&self, value: &str) -> usize {
        let has_it = |site: &&Name| {
            let mut orders = assignment::project(&self.world.kb, site).into_iter();
            orders.any(|it| matches!(it.want, Want::Run(run) if run.secrets[&name("pay")].reveal() == value.as_bytes()))
        };
        self.fleet().sites.keys().filter(has_it).count()
    }

    fn epochs(&self) -> BTreeMap<String, u64> {
        let bindings = self.world.kb.bindings();
        let live = bindings.keys().filter_map(|it| bindings.live(it));
        live.map(|(epoch, it)| (it.cluster.to_string(), epoch))
            .collect()
    }

    /// The number of sites whose instance is replaced after a step.
    fn replaced_by(&mut self, step: FleetStep) -> usize {
        let before = self.epochs();
        self.steer(step).unwrap();
        self.run(20);
        self.epochs()
            .iter()
            .filter(|it| before[it.0] != *it.1)
            .count()
    }
}

#[test]
fn a_secrets_new_value_goes_through_the_waves_and_back() {
    let mut shops = Shops::with_secret();
    shops.set_secret("bad");
    shops.run(20);
    assert_eq!((shops.having("bad"), shops.having("good")), (1, 3));
    let copy = serde_json::to_string(&shops.world.kb.access().secrets().names()).unwrap();
    assert!(!copy.contains(&String::from(Value::new(b"good"))), "{copy}");
    shops.steer(FleetStep::Abort).unwrap();
    shops.run(20);
    assert_eq!(shops.having("good"), 4);

    // The earlier value needs no rollout.
    shops.set_secret("good");
    assert_eq!(shops.fleet().rollout, None);
    shops.set_secret("better");
    shops.finish();
    assert_eq!(shops.having("better"), 4);
    shops.steer(FleetStep::RollBack(None)).unwrap();
    shops.run(20);
    assert_eq!(shops.having("good"), 4);

    let application = fleet_name();
    shops.world.one(Command::Delete { application }).unwrap();
    let secrets = shops.world.kb.access().secrets();
    assert!(secrets.iter().all(|it| it.2.superseded.is_empty()));
}

#[test]
fn a_staged_value_waits_for_the_next_goal() {
    let mut shops = Shops::with_secret();
    let history = History {
        application: name("shop"),
        earlier: BTreeMap::new(),
        is_staged: false,
    };
    let stage = Command::StageSecret {
        namespace: name("default"),
        name: name("pay"),
        value: Value::new(b"new"),
        history: history.into(),
    };
    shops.world.one(stage).unwrap();
    shops.run(20);
    assert_eq!(shops.having("good"), 4);
    shops.apply_with("1", PILOT, SECRET).unwrap();
    shops.run(20);
    assert_eq!(shops.having("new"), 1);
}

#[test]
fn a_replaced_value_reaches_all_sites_and_all_revisions_at_once() {
    let mut shops = Shops::with_secret();
    shops.set_secret("bad");
    shops.run(20);
    // The instance in s3 has started before its site gets a value.
    let own = |change| Command::ChangeSiteSecret {
        namespace: name("default"),
        name: name("pay"),
        change,
    };
    let set = own(SiteChange::Set(name("s3"), Value::new(b"own")));
    let delete = own(SiteChange::Delete(name("s3")));
    shops.world.one(set).unwrap();
    let before = shops.epochs();
    let (namespace, name, value) = (name("default"), name("pay"), Value::new(b"urgent"));
    shops
        .world
        .one(Command::ReplaceSecret {
            namespace,
            name,
            value,
        })
        .unwrap();
    shops.run(20);
    assert!(shops.epochs().iter().all(|it| before[it.0] != *it.1));
    shops.world.one(delete).unwrap();
    shops.steer(FleetStep::Abort).unwrap();
    shops.run(20);
    assert_eq!(shops.having("urgent"), 4);
}

#[test]
fn a_restart_goes_in_waves_unless_it_skips_them() {
    let restart = |skips_waves| FleetStep::Restart {
        service: None,
        skips_waves,
    };
    let mut shops = Shops::of(4);
    shops.apply("1", PILOT).unwrap();
    assert_eq!(shops.replaced_by(restart(false)), 1);
    assert_eq!(shops.replaced_by(FleetStep::Abort), 1);
    shops.apply("1", PILOT).unwrap();
    assert_eq!(shops.fleet().requested, shops.fleet().stable);
    assert_eq!(shops.replaced_by(restart(false)), 1);
    assert_eq!(shops.replaced_by(FleetStep::Promote), 3);
    assert_eq!(shops.replaced_by(restart(true)), 4);
    shops.apply("2", PILOT).unwrap();
    let refusal = shops.steer(restart(true)).unwrap_err().to_string();
    assert!(refusal.contains("would skip its waves too"), "{refusal}");
}

#[test]
fn a_tag_that_is_pushed_again_goes_through_the_waves_and_back() {
    let mut shops = Shops::of(4);
    let digest = |digit: &str| format!("sha256:{}", digit.repeat(64));
    let push = |shops: &mut Shops, digit: &str| {
        shops
            .world
            .registry
            .push("till:1", digit.parse().unwrap(), &["amd64"]);
        let (namespace, name, digest) = (name("default"), "till:1".to_owned(), Some(digest(digit)));
        shops
            .world
            .one(Command::PushImage {
                namespace,
                name,
                digest,
            })
            .unwrap();
    };
    let having = |shops: &Shops, digit| {
        let services = shops.world.kb.applications().services().values();
        let images = services.filter_map(|it| it.versions.image.as_ref());
        images.filter(|it| it.digest == digest(digit)).count()
    };
    shops.world.use_workers();
    (0..4).for_each(|it| shops.world.host(&format!("s{it}/n1")).knows_options = true);
    push(&mut shops, "1");
    shops
        .apply_with("1", PILOT, ("shop", ", image: 'till:1'"))
        .unwrap();
    shops.finish();
    push(&mut shops, "2");
    shops.run(20);
    assert_eq!((having(&shops, "1"), having(&shops, "2")), (3, 1));
    shops.steer(FleetStep::Abort).unwrap();
    shops.run(20);
    assert_eq!(having(&shops, "1"), 4);
}

#[test]
fn a_typo_in_the_selector_skips_no_wave() {
    let mut shops = Shops::of(4);
    shops.apply_with("2", PILOT, ("shops", "")).unwrap();
    shops.run(30);
    assert!(shops.hold().contains("no longer match"), "{}", shops.hold());
    shops.apply("2", PILOT).unwrap();
    shops.run(30);
    assert_eq!((shops.count("2"), shops.hold()), (1, ""));
}

#[test]
fn sites_that_leave_one_after_the_other_count_together_until_a_quiet_day_has_passed() {
    let mut shops = Shops::of(4);
    let leave = |shops: &mut Shops, site| {
        shops.relabel(site, "office");
        shops.run(5);
        shops.count("1")
    };
    let pass_a_day = |shops: &mut Shops| {
        shops.world.now_ms += 25 * 3_600_000;
        shops.run(3);
    };
    assert_eq!((leave(&mut shops, "s1"), leave(&mut shops, "s2")), (3, 3));
    pass_a_day(&mut shops);
    assert_eq!(shops.count("1"), 3);
    shops.relabel("s2", "shop");
    pass_a_day(&mut shops);
    assert_eq!(leave(&mut shops, "s3"), 2);
}

#[test]
fn a_promote_updates_the_next_wave_while_sites_await_a_prune() {
    let mut shops = Shops::of(5);
    shops.apply("2", PILOT).unwrap();
    shops.run(3);
    for site in ["s3", "s4"] {
        shops.relabel(site, "kiosk");
    }
    shops.run(3);
    assert!(shops.hold().contains("no longer match"), "{}", shops.hold());
    shops.steer(FleetStep::Promote).unwrap();
    shops.run(3);
    assert_eq!(shops.updated(), ["s0", "s1", "s2"]);
}
