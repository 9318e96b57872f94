//! Learns the user of an image from the kubelet, for a service that has private files and no `user`.
//!
//! No mode suits every user: ssh as root refuses a key that a group can read, and any other user needs the group. So the
//! first template shares the files and demands `runAsNonRoot`. The kubelet starts no container of an image whose user is
//! root or a name, and says which it is. The instance then gets the template for that user.

use std::collections::BTreeMap;

use control_model::name::{InstanceId, ServiceName};

use crate::{
    manifest::ImageUser,
    pod_plan::{InstanceKey, Order, Pod, Step},
};

/// Reads the messages of `verifyRunAsNonRoot` in Kubernetes' `pkg/kubelet/kuberuntime`.
pub(super) fn refused_user(pod: &Pod) -> Option<ImageUser> {
    let message = pod.reason.strip_prefix("CreateContainerConfigError: ")?;
    if let Some((_, name)) = message.split_once("image has non-numeric user (") {
        return Some(match name.starts_with("root)") {
            true => ImageUser::Root,
            false => ImageUser::Named,
        });
    }
    let of_root = ["image will run as root", "runAsUser breaks non-root policy"];
    let is_root = of_root.iter().any(|it| message.contains(it));
    is_root.then_some(ImageUser::Root)
}

/// Gives the orders whose template the kubelet has refused the one for their image's user.
pub(crate) fn settle(
    orders: &mut BTreeMap<InstanceId, Order>,
    pods: &BTreeMap<ServiceName, Vec<Pod>>,
) {
    for (service, pods) in pods {
        let mut refused: BTreeMap<&str, ImageUser> = BTreeMap::new();
        for pod in pods {
            refused.extend(refused_user(pod).map(|user| (pod.version.as_str(), user)));
        }
        if refused.is_empty() {
            continue;
        }
        let all = service.slot(0).at(0)..=service.slot(u32::MAX).at(u64::MAX);
        for (_, order) in orders.range_mut(all) {
            if let Order::Run(manifest) = order
                && let Some(user) = refused.get(manifest.version.as_str())
                && let Some(fitting) = manifest.for_user(*user)
            {
                *manifest = fitting;
            }
        }
    }
}

/// Ends the refused pods of settled orders. A rollout would keep each until its successor is ready, which may need the
/// instance's links.
pub(crate) fn removals(orders: &BTreeMap<InstanceKey, Order>, pods: &[Pod]) -> Vec<Step> {
    let is_replaced = |pod: &&Pod| {
        let order = pod.instance.and_then(|it| orders.get(&it));
        matches!(order, Some(Order::Run(it)) if it.version != pod.version)
    };
    let refused = pods.iter().filter(|it| refused_user(it).is_some());
    let mut steps = Vec::new();
    for pod in refused.filter(|it| !it.leaves).filter(is_replaced) {
        let set = pod.replica_set.clone();
        steps.extend(set.map(|replica_set| Step::Release { replica_set }));
        let pod = pod.name.clone();
        steps.push(Step::End { pod });
    }
    steps
}

#[cfg(test)]
mod tests {
    use control_model::goal::runtime::ConfigFile;
    use serde_json::json;

    use super::*;
    use crate::{
        cluster::observed,
        manifest::{Attach, INSTANCE, Manifest, Profile, VERSION, labels, tests::run},
    };

    #[test]
    fn the_kubelets_refusal_chooses_the_template_for_the_images_user() {
        let service: ServiceName = "shop/web/front".parse().unwrap();
        let mut run = run();
        run.runtime.files = vec![ConfigFile {
            path: "/etc/key".to_owned(),
            content: "x".to_owned(),
            mode: 0o400,
        }];
        let of = |profile| Manifest::of(&service, &run, &Attach::Chained, profile).unwrap();
        let first = of(Profile::NonRoot);
        for (message, wanted) in [
            ("image will run as root (pod: a)", Profile::Standard),
            ("image has non-numeric user (root), ", Profile::Standard),
            ("image has non-numeric user (node), ", Profile::NamedUser),
            ("secret \"a\" not found", Profile::NonRoot),
        ] {
            let waiting = json!({ "reason": "CreateContainerConfigError", "message": message });
            let pod = json!({
                "metadata": {
                    "name": "p", "namespace": "shop", "labels": labels(&service),
                    "annotations": { INSTANCE: "0@1", VERSION: first.version },
                },
                "status": { "containerStatuses": [{ "name": "front", "state": { "waiting": waiting } }] },
            });
            let (_, cached) = observed::pod(&serde_json::from_value(pod).unwrap());
            let pods = BTreeMap::from([(service.clone(), vec![cached.own.unwrap().1])]);
            let id = service.slot(0).at(1);
            let mut orders = BTreeMap::from([(id.clone(), Order::Run(first.clone()))]);
            settle(&mut orders, &pods);
            assert_eq!(orders[&id], Order::Run(of(wanted)), "{message}");
            let steps = removals(&[((0, 1), orders[&id].clone())].into(), &pods[&service]);
            assert_eq!(steps.is_empty(), wanted == Profile::NonRoot, "{message}");
        }
    }
}
