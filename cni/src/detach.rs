//! DEL and GC: remove as much as possible, report all errors, and tolerate missing resources.

use netmanager_api::cni::{AttachmentKey, Request};
use rtnetlink::Handle;

use crate::{
    call::Call,
    client::NetManagerClient,
    config::Config,
    error::Error,
    netns::{Netns, netlink},
    pair, pending, wiring,
};

/// Detaches a pod.
///
/// A DEL does not say whether its ADD was chained (`prevResult` may be there or not in both cases), so it
/// forgets all attachments that it can mean; a mark names exactly one, so nobody else's interface is hit.
pub(crate) async fn del(
    call: &Call,
    config: &Config,
    netmanager: &NetManagerClient,
) -> Result<(), Error> {
    let mut keys = vec![config.key(call, &call.ifname)];
    let others = config.ifnames().filter(|it| *it != call.ifname);
    keys.extend(others.map(|it| config.key(call, it)));
    let marks: Vec<_> = keys.iter().map(AttachmentKey::mark).collect();
    let mut failures = Vec::new();
    failures.extend(remove_pairs(&marks).await.err());
    let netns = call.netns.as_deref().map(Netns::open);
    if let Some(Ok(netns)) = netns {
        failures.extend(clear_guards(&netns).err());
    }
    for key in &keys {
        failures.extend(release(key, netmanager).await.err());
    }
    Error::gather(failures)
}

/// GC: forgets every attachment of the network that the runtime does not name.
pub(crate) async fn gc(config: &Config, netmanager: &NetManagerClient) -> Result<(), Error> {
    let Some(valid) = &config.valid else {
        return Err(Error::Config(
            "cni.dev/valid-attachments is missing: GC would release every pod's attachment; call the plugin through a runtime or cnitool"
                .to_owned(),
        ));
    };
    let keep = valid
        .iter()
        .flat_map(|valid| {
            [valid.ifname.as_str()]
                .into_iter()
                .chain(config.ifnames())
                .map(|ifname| AttachmentKey {
                    network: config.name.clone(),
                    container_id: valid.container_id.clone(),
                    ifname: ifname.to_owned(),
                })
        })
        .collect();
    let mut failures = pending::replay(netmanager).await;
    let gc = Request::Gc {
        network: config.name.clone(),
        keep,
    };
    failures.extend(netmanager.request(&gc).await.err());
    Error::gather(failures)
}

/// Removes the pairs of `marks`, both ends.
pub(crate) async fn remove_pairs(marks: &[u32]) -> Result<(), Error> {
    pair::remove(&netlink()?, marks).await
}

/// Removes the pod's guards once it has left the mesh; the host has none of ours.
pub(crate) fn clear_guards(netns: &Netns) -> Result<(), Error> {
    match netns.is_own() {
        Ok(false) => netns.inside(async |pod: &Handle| wiring::clear_guards(pod).await),
        Ok(true) => Ok(()),
        Err(source) => Err(Error::io("identify the pod's network namespace", source)),
    }
}

/// Releases an attachment, or queues the release if the NetManager is unreachable.
pub(crate) async fn release(
    key: &AttachmentKey,
    netmanager: &NetManagerClient,
) -> Result<(), Error> {
    match netmanager
        .request(&Request::Release { key: key.clone() })
        .await
    {
        Ok(()) => pending::forget(&netmanager.socket, key),
        Err(error) if error.code() == 11 => pending::queue(&netmanager.socket, key),
        Err(error) => Err(error),
    }
}
