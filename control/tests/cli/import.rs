//! Files of other systems, from the disk to the stored goal.

use std::{fs, path::Path};

use crate::{GOAL, Leads, done, refused, text, weft};

const COMPOSE: &str = "
services:
  web: { image: 'web:${WEB_TAG}', secrets: [db_password], ipc: host }
secrets:
  db_password: { file: password.txt }
";

fn write_project(dir: &Path) {
    fs::create_dir(dir.join("blog")).unwrap();
    for (name, content) in [
        ("compose.yaml", COMPOSE),
        ("compose.override.yaml", "services: { web: { scale: 2 } }"),
        ("prometheus.yml", "global: {}"),
        (".env", "WEB_TAG=7"),
        ("password.txt", "swordfish"),
    ] {
        fs::write(dir.join("blog").join(name), content).unwrap();
    }
}

#[test]
fn convert_needs_no_lead_and_its_output_converts_to_itself() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_project(dir);
    let output = weft(dir, &["convert", "-f", "blog"]);
    let (goal, notes) = (text(&output.stdout), text(&output.stderr));
    for part in ["{ name: blog }", "image: web:7", "replicas: 2"] {
        assert!(goal.contains(part), "{goal}{notes}");
    }
    assert!(
        notes.contains("dropped: blog/compose.yaml:3: services.web.ipc: "),
        "{notes}"
    );
    assert!(!format!("{goal}{notes}").contains("swordfish"));
    fs::write(dir.join("goal.yaml"), &goal).unwrap();
    assert_eq!(done(dir, &["convert", "-f", "goal.yaml", "--strict"]), goal);
    for (file, option, cause) in [
        ("blog", "--strict", "ipc"),
        ("goal.yaml", "--name=a", "edit its metadata"),
        ("blog", "--tier=fog=goal.yaml", "has none"),
    ] {
        let (code, error) = refused(dir, &["convert", "-f", file, option]);
        assert!(code == 1 && error.contains(cause), "{error}");
    }
}

#[test]
fn a_fatal_loss_needs_allow_losses_and_a_privilege_an_admins_word() {
    let leads = Leads::started();
    let text = "name: hub\nservices: { a: { image: a, pid: host, cap_add: [NET_ADMIN] } }";
    fs::write(leads.dir.path().join("compose.yaml"), text).unwrap();
    let ask = |line: &str| leads.ask(&line.split(' ').collect::<Vec<_>>());
    let apply = "apply -f compose.yaml --allow-losses";
    for (line, is_done, expected) in [
        ("apply -f compose.yaml", false, "--allow-losses"),
        (apply, false, "weft privileges allow default"),
        ("privileges allow default", true, ""),
        (apply, true, "dropped: compose.yaml:2: services.a.pid"),
        ("privileges list", true, "default/hub/a"),
        ("privileges deny default", false, "default/hub/a"),
    ] {
        let output = ask(line);
        let all = crate::text(&[&output.stdout[..], &output.stderr].concat()).to_string();
        assert!(
            output.status.success() == is_done && all.contains(expected),
            "{line}: {all}"
        );
    }
}

#[test]
fn apply_sets_only_its_own_secrets_and_only_deployers_read_the_stored_goal() {
    let leads = Leads::started();
    let dir = leads.dir.path();
    write_project(dir);
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    let answer = |line| leads.answer(&words(line));
    let secrets = || answer("secret list")["items"].clone();

    answer("apply -f blog -n shop --dry-run");
    // Without a cluster, the instances would stay pending.
    assert_eq!(
        leads.ask(&words("plan -f blog -n shop")).status.code(),
        Some(3)
    );
    assert_eq!(secrets(), serde_json::json!([]));
    answer("apply -f blog -n shop");
    assert_eq!(secrets()[0]["services"][0], "shop/blog/web");
    let is_original =
        || answer("secret set shop/blog-db-password --file original")["changed"] == false;
    fs::write(dir.join("original"), "swordfish").unwrap();
    assert!(is_original());

    let lead = format!("--lead={}", leads.addresses[0]);
    let read_as = |name: &str, access: &str| {
        let cert =
            format!("cert issue --ca ca --role user --name {name} --out {name} --access {access}");
        done(dir, &cert.split(' ').collect::<Vec<_>>());
        weft(
            dir,
            &[
                "get",
                "application",
                "shop/blog",
                "-o",
                "goal",
                &lead,
                "--credentials",
                name,
            ],
        )
    };
    for output in [read_as("val", "viewer"), read_as("oli", "deployer/other")] {
        assert!(
            output.stdout.is_empty() && text(&output.stderr).contains("may not"),
            "{output:?}"
        );
    }
    let stored = text(&read_as("dan", "deployer/shop").stdout);
    assert_eq!(stored, done(dir, &words("convert -f blog -n shop")));
    fs::write(dir.join("stored.yaml"), stored).unwrap();
    assert_eq!(
        answer("apply -f stored.yaml")["applications"][0]["result"],
        "unchanged"
    );

    let other =
        GOAL.replace("NAME", "other") + "      secrets: [{ name: blog-db-password, env: A }]\n";
    fs::write(dir.join("other.yaml"), other).unwrap();
    answer("apply -f other.yaml");
    fs::write(dir.join("blog/password.txt"), "another").unwrap();
    let apply = || text(&leads.ask(&words("apply -f blog -n shop")).stderr);
    assert!(apply().contains("keeps its value"));
    answer("delete -f blog -n shop");
    assert!(apply().contains("belongs to shop/other/web"));
    assert!(is_original());
}

#[test]
fn an_empty_dir_becomes_a_volume_only_with_a_word_for_its_data() {
    let leads = Leads::started();
    let write = |mount: &str| {
        let compose = format!("name: blog\nservices: {{ db: {{ image: db, {mount} }} }}");
        fs::write(leads.dir.path().join("compose.yaml"), compose).unwrap();
    };
    let apply = ["apply", "-f", "compose.yaml"];
    write("tmpfs: [/store]");
    leads.answer(&apply);
    write("volumes: [./store:/store]");
    let plan = leads.ask(&["plan", "-f", "compose.yaml"]);
    assert!(text(&plan.stdout).contains("weft exec default/blog/db"));
    assert_eq!(leads.ask(&apply).status.code(), Some(1));
    fs::create_dir(leads.dir.path().join("store")).unwrap();
    fs::write(leads.dir.path().join("store/db.conf"), "sync").unwrap();
    let converted = weft(leads.dir.path(), &["convert", "-f", "compose.yaml"]);
    fs::write(leads.dir.path().join("goal.yaml"), converted.stdout).unwrap();
    assert!(text(&leads.ask(&["apply", "-f", "goal.yaml"]).stderr).contains("--abandon-data"));
    leads.answer(&[&apply[..], &["--abandon-data"]].concat());
    leads.answer(&apply);
}

#[test]
fn a_new_value_of_a_projects_secret_is_a_new_version() {
    let leads = Leads::started();
    write_project(leads.dir.path());
    let apply = || leads.answer(&["apply", "-f", "blog"])["applications"][0]["result"].clone();
    assert_eq!([apply(), apply()], ["created", "unchanged"]);
    fs::write(leads.dir.path().join("blog/password.txt"), "another").unwrap();
    assert_eq!([apply(), apply()], ["configured", "unchanged"]);
    let preview = leads.answer(&["apply", "-f", "blog", "--dry-run"]);
    assert_eq!(preview["applications"][0]["result"], "unchanged");
}

#[test]
fn files_that_have_another_projects_name_by_chance_are_refused() {
    let leads = Leads::started();
    let pod = "{ apiVersion: v1, kind: Pod, metadata: { name: web }, spec: { containers: [{ name: a, image: a }] } }";
    let write = |path: &str, text: &str| {
        let path = leads.dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    };
    for owner in ["shop", "bl&g"] {
        write(
            &format!("{owner}/app/compose.yaml"),
            "services: { web: { image: a } }",
        );
        write(
            &format!("{owner}/named/compose.yaml"),
            "{ name: own, services: { web: { image: a } } }",
        );
        write(&format!("{owner}/site/k8s/pod.yaml"), pod);
    }
    write("goal.yaml", &GOAL.replace("NAME", "hub"));
    write("hub/compose.yaml", "services: { unrelated: { image: a } }");
    for (line, refusal) in [
        ("apply -f shop/app", None),
        ("apply -f shop/app/compose.yaml", None),
        ("apply -f bl&g/app", Some("shop/app, and")),
        ("plan -f bl&g/app", Some("--moved")),
        ("delete -f bl&g/app", Some("--name")),
        ("apply -f bl&g/app --name blog", None),
        ("apply -f bl&g/app --moved", None),
        ("apply -f bl&g/app", None),
        ("apply -f shop/app", Some("bl&g/app, and")),
        ("delete -f bl&g/app", None),
        ("apply -f shop/app", None),
        ("apply -f shop/named", None),
        ("apply -f bl&g/named", None),
        ("apply -f shop/site/k8s", None),
        ("apply -f bl&g/site/k8s", Some("shop/site/k8s, and")),
        ("apply -f goal.yaml", None),
        ("apply -f hub -n shop", Some("has none of the services")),
    ] {
        let output = leads.ask(&Vec::from_iter(line.split(' ')));
        let stderr = text(&output.stderr);
        assert_eq!(
            output.status.success(),
            refusal.is_none(),
            "{line}: {stderr}"
        );
        assert!(
            stderr.contains(refusal.unwrap_or_default()),
            "{line}: {stderr}"
        );
    }
}
