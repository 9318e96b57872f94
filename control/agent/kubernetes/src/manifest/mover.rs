//! Movers as pods of Weft's own image, on the claims of the slot that moves.

use std::path::Path;

use control_model::{
    assignment::Run,
    goal::{
        Runtime,
        runtime::{PodTemplate, Volume},
    },
    mover::{Mover, Role, VOLUMES_DIR},
};
use serde_json::json;

use super::{OwnImage, Profile, security::Security};

/// The order for a mover's pod. That of a check without a successor's is the service's own, with its claims.
pub(crate) fn adapt(run: &Run, mover: &Mover, profile: Profile) -> Result<Run, String> {
    let (mut run, is_sender) = (run.clone(), matches!(mover.role, Role::Send { .. }));
    run.runtime.volumes.extend(mover.volumes.iter().map(|it| {
        let path = Path::new(VOLUMES_DIR).join(it.id.path());
        Volume {
            read_only: is_sender,
            size: it.size,
            storage_class: it.storage_class.clone(),
            ..Volume::new(it.id.name.clone(), path.display().to_string())
        }
    }));
    if mover.role == Role::Check {
        run.runtime.restart = Default::default();
        return Ok(run);
    }
    if profile == Profile::Restricted {
        return Err("a mover must run as root to keep the files' owners: lower the namespace's Pod Security to baseline for the move".to_owned());
    }
    let user = Runtime {
        user: mover.user.clone(),
        ..Runtime::default()
    };
    let mut order = Mover {
        is_pod: true,
        group: Security::of(&user, profile)?.file_group(),
        ..mover.clone()
    };
    if is_sender {
        // A change would replace its pod.
        order.role = Role::Send { is_final: false };
        run.existing_volumes = mover.volumes.iter().map(|it| it.id.name.clone()).collect();
        // A ReadWriteOnce claim is shared only on one node, which may be cordoned or tainted.
        run.runtime.pod_template = run.volume_node.as_ref().map(|node| {
            PodTemplate(
                json!({ "spec": { "nodeName": node, "tolerations": [{ "operator": "Exists" }] } })
                    .to_string(),
            )
        });
    }
    (run.runtime.user, run.runtime.files) = (Some("0".to_owned()), vec![order.order_file()]);
    OwnImage::of_agent()?.give_to(&mut run);
    Ok(run)
}
