use control_model::declared::{Import, ImportEndpoint, ImportSource, Vip};
use kube::runtime::watcher::Event;
use serde_json::from_value;
use weft_agent_driver::AttachedPods;

use super::{
    super::{admission::Admission, exports},
    *,
};
use crate::cluster::annotations;

/// A cluster with both CRDs, the open namespace shop and the closed one bank.
struct Cluster {
    multicluster: Multicluster,
    services: Services,
    residents: PodInventory,
    answers: Answers,
}

impl Cluster {
    fn new() -> Self {
        let mut residents = PodInventory {
            open: ["shop".to_owned(), "absent".to_owned()].into(),
            ..PodInventory::default()
        };
        for name in ["shop", "bank"] {
            let manifest = from_value(json!({ "metadata": { "name": name } })).unwrap();
            residents
                .namespaces
                .extend([annotations::namespace(&manifest)]);
        }
        let mut cluster = Self {
            multicluster: Multicluster::default(),
            services: Services::default(),
            residents,
            answers: Answers::default(),
        };
        for kind in [
            Kind::ServiceExport,
            Kind::ServiceImport,
            Kind::EndpointSlice,
        ] {
            cluster.take(kind, Event::InitDone);
        }
        cluster
    }

    fn take(&mut self, kind: Kind, event: Event<DynamicObject>) {
        let event = Some(Box::new(event));
        self.multicluster.take(Change { kind, event });
    }

    fn add(&mut self, kind: Kind, mut manifest: Value) {
        manifest["metadata"]["namespace"] = json!("shop");
        self.take(kind, Event::Apply(from_value(manifest).unwrap()));
    }

    fn export(&mut self, spec: &Value) {
        let manifest = json!({ "metadata": { "name": "web", "namespace": "shop" }, "spec": spec });
        let service = exports::service(&from_value(manifest).unwrap());
        self.services.services.known.extend([service]);
        self.add(
            Kind::ServiceExport,
            json!({ "metadata": { "name": "web" } }),
        );
    }

    fn answer(&mut self, namespace: &str, import: Import) {
        let name: ServiceName = format!("{namespace}/kubernetes/web").parse().unwrap();
        let vips = Ok(vec![import.vip.clone()]);
        self.answers.addresses.insert(name.clone(), vips);
        self.answers
            .imports
            .get_or_insert_default()
            .insert(name, import);
    }

    fn round(&mut self) -> (BTreeMap<ServiceName, Export>, Vec<Write>) {
        let (residents, mut writes) = (&self.residents, Vec::new());
        self.services.requests = self.multicluster.requests(&self.services, residents);
        let admission = Admission::new(&residents.open);
        let declared =
            self.services
                .declare(residents, &AttachedPods::new(), admission, &mut Vec::new());
        self.services
            .publish(&declared, &self.answers.addresses, &mut writes);
        self.multicluster.publish(
            (&self.services, &declared),
            residents,
            &self.answers,
            &mut writes,
        );
        (declared, writes)
    }

    /// `TYPE=STATUS REASON` of the conditions that are written.
    fn conditions(&mut self) -> Vec<String> {
        let writes = self.round().1.into_iter();
        let mut own = writes.filter(|it| it.object.kind == Kind::ServiceExport);
        let Some(Op::StatusFields(status)) = own.next().map(|it| it.op) else {
            return Vec::new();
        };
        let line = |it: &Value| {
            format!("{}={} {}", it["type"], it["status"], it["reason"]).replace('"', "")
        };
        status["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .map(line)
            .collect()
    }

    /// Carries out a round's writes as the API server would; returns the applied objects.
    fn apply(&mut self) -> Vec<Value> {
        let mut applied = Vec::new();
        for Write { object, op, .. } in self.round().1 {
            match op {
                Op::Apply(manifest) => {
                    applied.push(manifest.clone());
                    self.add(object.kind, manifest);
                }
                Op::StatusFields(status) => {
                    let imports = &mut self.multicluster.imports.objects.known;
                    imports.get_mut(&object.key()).unwrap().data["status"] = status;
                }
                other => panic!("{other:?}"),
            }
        }
        applied
    }
}

fn import() -> Import {
    let vip: Vip =
        from_value(json!({ "policy": "balanced", "addr6": "fd00::1", "addr4": "10.24.0.1" }))
            .unwrap();
    let spec: ServiceExport =
        from_value(json!({ "ports": [{ "protocol": "TCP", "port": 80 }] })).unwrap();
    let source = ImportSource {
        ports: spec.ports.clone(),
        endpoints: vec![ImportEndpoint {
            hostname: None,
            vip: vip.clone(),
            is_ready: true,
        }],
    };
    Import {
        spec,
        oldest: "paris".parse().unwrap(),
        conflicts: Vec::new(),
        vip,
        sources: [("paris".parse().unwrap(), source)].into(),
    }
}

#[test]
fn nothing_is_declared_before_the_exports_are_listed_or_known_to_be_absent() {
    let mut multicluster = Multicluster::default();
    for kind in [Kind::ServiceExport, Kind::ServiceImport] {
        assert!(!multicluster.is_settled());
        multicluster.take(Change { kind, event: None });
    }
    assert!(multicluster.is_settled() && !multicluster.is_served());
    assert_eq!(Kind::ServiceImport.resource().plural, "serviceimports");
}

#[test]
fn conditions_follow_the_service_and_the_leads() {
    let mut cluster = Cluster::new();
    cluster.add(
        Kind::ServiceExport,
        json!({ "metadata": { "name": "web" } }),
    );
    assert_eq!(cluster.conditions()[0], "Valid=False NoService");
    cluster.export(&json!({ "type": "ExternalName", "externalName": "db.example" }));
    assert_eq!(cluster.conditions()[0], "Valid=False InvalidServiceType");
    assert_eq!(cluster.round().0.len(), 0);
    cluster.export(&json!({ "ports": [{ "port": 80 }] }));
    assert_eq!(
        cluster.conditions()[..2],
        ["Valid=True Valid", "Ready=False Pending"]
    );
    let conflicts = vec!["PortConflict".to_owned(), "TypeConflict".to_owned()];
    cluster.answer(
        "shop",
        Import {
            conflicts,
            ..import()
        },
    );
    assert_eq!(
        cluster.conditions()[1..],
        [
            "Ready=True Exported",
            "Conflict=True PortConflict,TypeConflict"
        ]
    );
}

#[test]
fn a_service_export_gives_one_vip_no_names_and_a_warning_for_sctp() {
    let mut cluster = Cluster::new();
    let ports =
        json!([{ "name": "a", "port": 80 }, { "name": "b", "port": 81, "protocol": "SCTP" }]);
    cluster.export(&json!({ "ports": ports, "sessionAffinity": "ClientIP", "trafficDistribution": "PreferClose" }));
    cluster.answer("shop", import());
    let (mut declared, writes) = cluster.round();
    let (_, export) = declared.pop_first().unwrap();
    assert_eq!(json!(export.policies), json!(["sticky"]));
    assert_eq!(
        (export.ports.len(), export.multicluster.unwrap().ports.len()),
        (1, 2)
    );
    assert!(
        writes.iter().all(|it| it.object.kind != Kind::Service),
        "{writes:?}"
    );
    let is_warning = |it: &Write| matches!(&it.op, Op::Warn(_, note) if note.contains("81/SCTP"));
    assert!(writes.iter().any(is_warning), "{writes:?}");
}

#[test]
fn an_import_converges_outlives_the_leads_and_goes_with_its_last_export() {
    let (mut cluster, mut import) = (Cluster::new(), import());
    let labels = [("team", "a"), ("no key", "b"), (MANAGED_BY, "other")];
    import.spec.labels = labels
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    for namespace in ["shop", "bank", "absent"] {
        cluster.answer(namespace, import.clone());
    }
    let applied = cluster.apply();
    assert_eq!(applied.len(), 1);
    assert_eq!(
        applied[0]["metadata"]["labels"],
        json!({ "team": "a", MANAGED_BY: MANAGER })
    );
    assert_eq!(
        applied[0]["spec"],
        json!({ "type": "ClusterSetIP", "ips": ["10.24.0.1"], "ipFamilies": ["IPv4"], "sessionAffinity": "None",
            "ports": [{ "protocol": "TCP", "port": 80 }] })
    );
    assert_eq!(
        cluster.apply()[0]["metadata"]["name"],
        "web.paris.weft-ipv4"
    );
    assert_eq!(cluster.round().1, []);

    import.spec.labels.clear();
    cluster.answer("shop", import);
    assert_eq!(cluster.apply().len(), 1, "a label is removed");
    cluster.answers = Answers::default();
    assert_eq!(cluster.round().1, []);
    cluster.answers.imports = Some(BTreeMap::new());
    let ops: Vec<_> = cluster.round().1.into_iter().map(|it| it.op).collect();
    assert_eq!(ops, [Op::Delete, Op::Delete]);
}

#[test]
fn imports_go_with_the_crd_of_exports() {
    let mut cluster = Cluster::new();
    cluster.answer("shop", import());
    assert_eq!(cluster.apply().len(), 1);
    let kind = Kind::ServiceExport;
    cluster.multicluster.take(Change { kind, event: None });
    let ops: Vec<_> = cluster.round().1.into_iter().map(|it| it.op).collect();
    assert_eq!(ops, [Op::Delete]);
}

#[test]
fn another_controllers_import_and_its_export_are_left_alone() {
    let mut cluster = Cluster::new();
    cluster.export(&json!({ "ports": [{ "port": 80 }] }));
    cluster.add(
        Kind::ServiceImport,
        json!({ "metadata": { "name": "web" } }),
    );
    cluster.answer("shop", import());
    let (declared, writes) = cluster.round();
    assert!(declared.is_empty());
    let ops: Vec<_> = writes.into_iter().map(|it| it.op).collect();
    assert!(matches!(ops[..], [Op::Warn("ForeignImport", _)]), "{ops:?}");
    for resources in [&cluster.multicluster.exports, &cluster.multicluster.imports] {
        assert_eq!(removal(&resources.objects.known["shop/web"]), None);
    }
}
