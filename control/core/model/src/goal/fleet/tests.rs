use super::*;
use crate::goal::parse;

fn goal(spec: &str) -> Result<Application, String> {
    let text = format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: shop }}\nspec: {{ {spec} }}"
    );
    parse(&text)
        .map(|mut it| it.remove(0))
        .map_err(|it| it.to_string())
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

#[test]
fn a_value_is_inserted_once_and_as_it_is() {
    let value = |key: &str| (key == "a").then_some("${values.a} \"$(x)\n");
    for (text, wanted) in [
        ("${cluster.name}-${cluster.name}", "graz-graz"),
        ("<${values.a}>", "<${values.a} \"$(x)\n>"),
        (
            "$${values.b} ${HOME} $${HOME}",
            "${values.b} ${HOME} $${HOME}",
        ),
        ("ä${${cluster.name}", "ä${graz"),
    ] {
        assert_eq!(substitute(text, "graz", value).unwrap(), wanted);
    }
    for (text, wanted) in [
        ("${values.b}", "weft cluster set graz --value b=TEXT"),
        ("${cluster.zone}", "is not a placeholder"),
        ("${values.a", "is not a placeholder"),
    ] {
        let error = substitute(text, "graz", value).unwrap_err();
        assert!(error.contains(wanted), "{error}");
    }
}

#[test]
fn a_member_is_confined_to_its_site_and_calls_its_own_services() {
    let fleet = goal(
        r#"fleet: { clusterSelector: {}, values: { currency: EUR, port: 80 } },
        services: [
          { name: till, command: [t, "${values.port}"], env: { C: "${values.currency}" }, networks: [{ name: n }] },
          { name: prices, command: [p], ports: [{ name: http, port: 80 }], fallback: default/cloud/prices }],
        links: [{ from: till, to: prices }, { from: till, to: default/cloud/api }]"#,
    )
    .unwrap();
    let values = [("currency".to_owned(), "CHF".to_owned())].into();
    let member = fleet.member(&name("bern"), 3, &values).unwrap();
    let till = &member.services[&name("till")];
    assert_eq!((&*till.env["C"], &*till.command[1]), ("CHF", "80"));
    assert!(till.constraints.clusters.iter().eq([&name("bern")]));
    assert!(till.networks.keys().eq(["n.bern"]));
    let callees = Vec::from_iter(member.links.iter().map(|it| it.to.to_string()));
    assert_eq!(callees, ["default/shop-bern/prices", "default/cloud/api"]);
    assert_eq!(
        (member.fleet_name(), member.fleet),
        (Some(fleet.name), None)
    );
}

#[test]
fn of_converted_texts_only_variables_get_values() {
    let text = "${values.a} $${cluster.name}";
    let plain = goal(&format!(
        r#"services: [{{ name: a, command: [a, "{text}"], env: {{ A: "{text}" }} }}]"#
    ));
    let fleet = plain.unwrap().into_fleet(ClusterSelector::default());
    let values = [("a".to_owned(), "77".to_owned())].into();
    let member = fleet.member(&name("bern"), 1, &values).unwrap();
    assert_eq!(member.services[&name("a")].command[1], text);
    assert_eq!(member.services[&name("a")].env["A"], "77 ${cluster.name}");
}

#[test]
fn long_names_of_members_are_cut_and_stay_apart() {
    let fleet = format!("default/{}", "f".repeat(60)).parse().unwrap();
    let [a, b] = ["shop1", "shop2"].map(|it| member_name(&fleet, &name(it)).name);
    assert_eq!((a.as_str().len(), a == b), (63, false));
    assert_eq!(stable_hash("shop-graz"), 16_162_803_153_672_413_179);
}

#[test]
fn the_last_wave_has_all_sites() {
    let count = |rollout: &str| {
        let spec = format!(
            "fleet: {{ clusterSelector: {{}}, rollout: {{ {rollout} }} }}, services: [{{ name: a, command: [a] }}]"
        );
        goal(&spec).unwrap().fleet.unwrap().waves().len()
    };
    assert_eq!(count(""), 4);
    assert_eq!(count("waves: [{ clusters: 2, pause: manual }]"), 2);
    assert_eq!(count("waves: [{ clusters: 100%, pause: 1h }]"), 1);
}

#[test]
fn fields_that_make_no_sense_in_every_site_are_refused_with_a_way_out() {
    for (rollout, service, wanted) in [
        ("", "writers: one", "own volume"),
        ("", "constraints: { cluster: a }", "clusterSelector"),
        ("", "ingress: [{ cluster: a, rate: 1 }]", "ingress"),
        (
            "",
            "ports: [{ name: a, port: 1, publish: { port: 80, clusters: [a] } }]",
            "its own site",
        ),
        ("", r#"workingDir: "/${cluster.name}""#, "only in env"),
        (
            "",
            r#"args: [sh, -ec, "echo ${values.a}"]"#,
            "would run as code",
        ),
        (
            "",
            r#"env: { A: "${cluster.zone}" }"#,
            "is not a placeholder",
        ),
        ("", "fallback: other/cloud/a", "same namespace"),
        ("", "fallback: a", "itself"),
        ("waves: [{}]", "", "exactly one of"),
        ("waves: [{ clusters: 0 }]", "", "1 or more"),
        (
            "waves: [{ clusters: 50% }, { clusters: 10% }]",
            "",
            "earlier waves",
        ),
        ("waves: [{ clusters: 1, pause: later }]", "", "manual"),
        ("maxFailed: some", "", "number of sites"),
    ] {
        let error = goal(&format!(
            "fleet: {{ clusterSelector: {{}}, rollout: {{ {rollout} }} }}, services: [{{ name: a, image: a, {service} }}]"
        ));
        let error = error.unwrap_err();
        assert!(error.contains(wanted), "{error}");
    }
}

#[test]
fn a_sites_value_gives_its_outside_target_or_the_reason_against_it() {
    for field in [
        r#"externalName: "${values.a}""#,
        r#"addresses: ["${values.a}"]"#,
    ] {
        let fleet = goal(&format!(
            "fleet: {{ clusterSelector: {{}} }}, services: [{{ name: a, {field}, ports: [{{ name: raw, port: 9100 }}] }}]"
        ));
        let fleet = fleet.unwrap();
        for (value, wanted) in [
            ("Printer.lan", r#"Name("printer.lan")"#),
            ("192.0.2.1, 192.0.2.2", "Addresses([192.0.2.1, 192.0.2.2])"),
            ("169.254.0.7", "is a link-local address"),
            ("192.0.2.1:9100", "neither a host name nor IP addresses"),
        ] {
            let member = fleet.member(
                &name("bern"),
                1,
                &[("a".to_owned(), value.to_owned())].into(),
            );
            let found = member.map_or_else(
                |it| it,
                |it| format!("{:?}", it.services[&name("a")].runtime.external),
            );
            assert!(found.contains(wanted), "{found}");
        }
    }
}

#[test]
fn a_check_must_be_a_job_that_can_fail() {
    for (check, fields, wanted) in [
        ("b", "", "is no service"),
        ("a", "", "restart: never"),
        ("a", ", restart: never, replicas: 0", "never run"),
    ] {
        let error = goal(&format!(
            "fleet: {{ clusterSelector: {{}}, rollout: {{ check: {check} }} }}, services: [{{ name: a, command: [a]{fields} }}]"
        ));
        let error = format!("{:?}", error.unwrap_err());
        assert!(error.contains(wanted), "{error}");
    }
}
