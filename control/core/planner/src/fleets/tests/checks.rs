//! A fleet's own check, and pinned sites.

use control_model::name::Slot;

use super::*;

const CHECKED: (&str, &str) = (
    "shop",
    " }, { name: smoke, command: [exit, '0'], restart: never",
);
const ROLLOUT: &str =
    "waves: [{ clusterSelector: { matchLabels: { ring: pilot } } }], check: smoke";

impl Shops {
    /// The check fails beside these versions of the till.
    fn run_checks(&mut self, steps: usize, failing: &[&str]) {
        for _ in 0..steps {
            self.run(1);
            for (site, version) in self.running("V") {
                let slot: Slot = format!("default/shop-{site}/smoke#0").parse().unwrap();
                let epoch = self.world.kb.bindings().live(&slot).map(|it| it.0);
                let is_open = self.world.kb.applications().completion(&slot).is_none();
                let doomed = epoch.filter(|_| is_open && failing.contains(&&*version));
                self.world.agent(&site).exits.extend(doomed);
            }
        }
    }

    fn with_check() -> Self {
        let mut shops = Self::of(3);
        shops.apply_with("1", ROLLOUT, CHECKED).unwrap();
        shops.run_checks(25, &[]);
        assert_eq!(shops.fleet().stable, 2);
        shops
    }
}

#[test]
fn a_failed_check_undoes_the_revision_unless_it_fails_on_the_old_one_too() {
    for (failing, wanted) in [
        (&["2"][..], "its check failed"),
        (&["1", "2"], "RollingOut"),
        (&[], "Finished"),
    ] {
        let mut shops = Shops::with_check();
        shops.apply_with("2", ROLLOUT, CHECKED).unwrap();
        shops.run_checks(30, failing);
        assert!(shops.fate(3).contains(wanted), "{}", shops.fate(3));
        match failing.len() {
            0 => assert_eq!(shops.fleet().revisions[&3].verdicts[&0].basis, Basis::Check),
            1 => assert_eq!(shops.count("1"), 3),
            _ => assert!(
                shops.hold().contains("outside the wave too"),
                "{}",
                shops.hold()
            ),
        }
    }
}

#[test]
fn a_check_that_an_outage_has_failed_everywhere_neither_condemns_nor_passes() {
    let mut shops = Shops::with_check();
    for version in ["2", "3"] {
        shops.apply_with(version, ROLLOUT, CHECKED).unwrap();
        shops.run_checks(25, &["1", "2", "3"]);
        assert!(
            shops.hold().contains("outside the wave too"),
            "{}",
            shops.hold()
        );
    }
    shops.steer(FleetStep::Abort).unwrap();
    shops.run_checks(20, &["1", "3"]);
    shops.apply_with("4", ROLLOUT, CHECKED).unwrap();
    shops.run_checks(25, &["4"]);
    assert_eq!(shops.count("4"), 1);
    assert!(
        shops.hold().contains("its check failed"),
        "{}",
        shops.hold()
    );
}

#[test]
fn pinning_the_pilot_in_its_wave_updates_no_other_site() {
    let mut shops = Shops::of(3);
    shops.apply("2", PILOT).unwrap();
    shops.run(5);
    shops.steer(FleetStep::Pin(name("s0"), None)).unwrap();
    shops.run(10);
    assert_eq!(shops.updated(), ["s0"]);
}

#[test]
fn a_pinned_site_keeps_its_revision_beyond_the_history_until_it_is_released() {
    let mut shops = Shops::of(3);
    assert!(shops.steer(FleetStep::Pin(name("cloud"), None)).is_err());
    assert!(shops.steer(FleetStep::Pin(name("s1"), Some(9))).is_err());
    shops.steer(FleetStep::Pin(name("s1"), None)).unwrap();
    shops.apply("2", "waves: [{ clusters: 100% }]").unwrap();
    shops.run(20);
    for version in 3..20 {
        shops
            .apply(&version.to_string(), "waves: [{ clusters: 100% }]")
            .unwrap();
    }
    shops.run(20);
    assert_eq!((shops.count("19"), &*shops.running("V")["s1"]), (2, "1"));
    assert!(shops.fleet().revisions.contains_key(&1));
    shops.steer(FleetStep::Pin(name("s2"), Some(1))).unwrap();
    shops.steer(FleetStep::Release(name("s1"))).unwrap();
    shops.run(10);
    assert_eq!((shops.count("19"), &*shops.running("V")["s2"]), (2, "1"));
}
