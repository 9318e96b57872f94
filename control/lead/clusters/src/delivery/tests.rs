use control_state::{clusters::Statement, command::Command};
use serde_json::{from_value, json};

use super::*;
use crate::rollout::tests::{Mesh, application, web};

#[test]
fn an_upload_is_not_offered_to_a_cluster_that_is_limited_to_other_namespaces() {
    let mut mesh = Mesh::serving(&[application("shop", &web(""), "")]);
    let key: Key = (
        "default".parse().unwrap(),
        format!("sha256:{}", "1".repeat(64)),
    );
    let offers = |mesh: &Mesh| {
        // Turns the instance into one that waits for the upload.
        let mut base = mesh.base.clone();
        for (_, binding) in base.raw().slots.values_mut().flat_map(|it| it.iter_mut()) {
            let binding = Arc::make_mut(binding);
            (binding.phase, binding.endpoint) = (Phase::Starting, None);
            let volumes = json!([{ "name": "site", "mount_path": "/site", "upload": key.1 }]);
            Arc::make_mut(&mut binding.template).runtime.volumes = from_value(volumes).unwrap();
        }
        waiting(&base, &[key.clone()].into(), &key.0).len()
    };
    assert_eq!(offers(&mesh), 1);
    mesh.apply(vec![Command::StateFacts(Box::new(Statement {
        cluster: "cloud".parse().unwrap(),
        set: from_value(json!({ "namespaces": ["team"] })).unwrap(),
        unset: BTreeSet::new(),
        labels: [].into(),
    }))]);
    assert_eq!(offers(&mesh), 0);
}
