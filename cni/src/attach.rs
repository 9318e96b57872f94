//! ADD: validate everything, then act; on failure undo what was done, in reverse.

use std::{io, path::Path};

use netmanager_api::cni::{AttachmentKey, Request, Reserve, Reserved};
use rtnetlink::Handle;
use serde_json::Value;

use crate::{
    call::Call,
    client::NetManagerClient,
    config::{Config, SPARE_IFNAME},
    detach,
    error::Error,
    mac::Mac,
    metadata,
    netns::{Netns, netlink},
    pair, pending,
    result::{self, NewAttachment},
    shaping::EgressRate,
    wiring,
};

/// Attaches a pod; returns the result.
pub(crate) async fn add(
    call: &Call,
    config: Config,
    netmanager: &NetManagerClient,
) -> Result<Value, Error> {
    let mut ifname = config.interface(call)?;
    let mac = config.mac(call)?;
    let instance = config.instance(call)?;
    let egress = config.egress()?;
    let path = call
        .netns
        .as_deref()
        .expect("the call was checked to have CNI_NETNS");
    let netns = open(path)?;
    if config.is_by_annotation
        && config.prev_result.is_some()
        && free(&netns, call, &ifname).is_err()
    {
        SPARE_IFNAME.clone_into(&mut ifname);
    }
    free(&netns, call, &ifname)?;
    if config.blocks_metadata {
        netns.inside(async |pod: &Handle| metadata::block(pod).await)?;
    }
    let key = config.key(call, &ifname);
    let sandbox = path.to_string_lossy().into_owned();
    let reserve = Reserve {
        key: key.clone(),
        netns: sandbox.clone(),
        pod: call.pod(),
        instance,
        mac: mac.map(|mac| mac.to_string()),
    };

    if pending::waits(&netmanager.socket, &key) {
        netmanager
            .request(&Request::Release { key: key.clone() })
            .await?;
        pending::forget(&netmanager.socket, &key)?;
    }
    let reserved = match netmanager.reserve(reserve).await {
        Ok(reserved) => reserved,
        Err(error) => return Err(undo(error, Step::Reserve, &key, &netns, netmanager).await),
    };
    if let Err((error, step)) = make(&key, &netns, &reserved, egress, netmanager).await {
        return Err(undo(error, step, &key, &netns, netmanager).await);
    }
    // CRI-O reports every address of the cluster network's result as the pod's, and runs CHECK after ADD, in which
    // `bridge` and `ptp` look for each of them on eth0.
    let legs = if config.is_by_annotation && config.prev_result.is_some() {
        Vec::new()
    } else {
        wiring::legs(&reserved)
    };
    let made = NewAttachment {
        version: config.version,
        key: &key,
        sandbox: &sandbox,
        reserved: &reserved,
        legs: &legs,
    };
    match result::success(&made, config.prev_result) {
        Ok(answer) => Ok(answer),
        Err(error) => Err(undo(error, Step::Activate, &key, &netns, netmanager).await),
    }
}

/// The step that an ADD reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Reserve,
    Pair,
    Wire,
    Activate,
}

async fn make(
    key: &AttachmentKey,
    netns: &Netns,
    reserved: &Reserved,
    egress: Option<EgressRate>,
    netmanager: &NetManagerClient,
) -> Result<(), (Error, Step)> {
    let at = |step| move |error| (error, step);
    let host = netlink().map_err(at(Step::Reserve))?;
    let host_mac: Mac = reserved.host_mac.parse().map_err(|why| {
        let error = Error::Protocol(format!(
            "the NetManager returned an invalid host_mac: {why}; install weft-cni and the NetManager from one release"
        ));
        (error, Step::Reserve)
    })?;
    let host_ifindex = pair::create(&host, netns, key, reserved)
        .await
        .map_err(at(Step::Pair))?;
    let legs = wiring::legs(reserved);
    netns
        .inside(async |pod: &Handle| wiring::apply(pod, key, &legs, host_mac, egress).await)
        .map_err(at(Step::Wire))?;
    let activate = Request::Activate {
        key: key.clone(),
        host_ifindex,
    };
    netmanager
        .request(&activate)
        .await
        .map_err(at(Step::Activate))?;
    pair::set_up(&host, host_ifindex)
        .await
        .map_err(at(Step::Activate))?;
    netns
        .inside(async |pod: &Handle| wiring::carrier(pod, &key.ifname).await)
        .map_err(at(Step::Activate))
}

/// Undoes an ADD that failed at `step`, in reverse, and reports any failure of the rollback too.
async fn undo(
    error: Error,
    step: Step,
    key: &AttachmentKey,
    netns: &Netns,
    netmanager: &NetManagerClient,
) -> Error {
    let mut failures = Vec::new();
    if step >= Step::Pair {
        failures.extend(detach::remove_pairs(&[key.mark()]).await.err());
    }
    if step >= Step::Wire {
        failures.extend(detach::clear_guards(netns).err());
    }
    failures.extend(detach::release(key, netmanager).await.err());
    error.and_then_also(failures)
}

/// The pod's namespace; refuses the host's own.
fn open(path: &Path) -> Result<Netns, Error> {
    let unusable = |why: io::Error| {
        Error::Environment(format!(
            "CNI_NETNS = {} is not a network namespace: {why}",
            path.display()
        ))
    };
    let netns = Netns::open(path).map_err(unusable)?;
    if netns.is_own().map_err(unusable)? {
        return Err(Error::Environment(format!(
            "CNI_NETNS = {} is the host's own network namespace: a host-network pod needs no interface, it \
             reaches VIPs through the node endpoint",
            path.display()
        )));
    }
    Ok(netns)
}

/// Refuses an interface name that is taken in the pod.
fn free(netns: &Netns, call: &Call, ifname: &str) -> Result<(), Error> {
    let taken = netns.inside(async |pod: &Handle| pair::by_name(pod, ifname).await)?;
    match taken {
        None => Ok(()),
        Some(_) if ifname == call.ifname => Err(Error::Environment(format!(
            "CNI_IFNAME = {ifname:?} exists in the pod already; name another interface, or attach the pod in one way only"
        ))),
        Some(_) => Err(Error::Config(format!(
            "ifname = {ifname:?} exists in the pod already: choose another"
        ))),
    }
}

/// CHECK: the pod is wired as its result says, and the NetManager publishes it.
///
/// The kernel forwards without a NetManager, so its absence is no failure: CRI-O would have the pod replaced.
pub(crate) async fn check(
    call: &Call,
    config: &Config,
    netmanager: &NetManagerClient,
) -> Result<(), Error> {
    let Some(prev) = &config.prev_result else {
        return Err(Error::Config(
            "prevResult is missing: CHECK compares the pod with the result of its ADD; call the plugin through a runtime or cnitool".to_owned(),
        ));
    };
    let chained = config
        .ifnames()
        .filter(|it| result::has_interface(prev, it))
        .last();
    let ifname = chained.unwrap_or(&call.ifname);
    let Some(expected) = result::expected(prev, ifname) else {
        return Err(Error::Differs(vec![format!(
            "prevResult has no interface {ifname} inside the pod"
        )]));
    };
    let key = config.key(call, ifname);
    let path = call
        .netns
        .as_deref()
        .expect("the call was checked to have CNI_NETNS");
    let netns = open(path)?;
    let mut differences =
        netns.inside(async |pod: &Handle| wiring::differences(pod, &key, &expected).await)?;
    match netmanager.request(&Request::Check { key }).await {
        Err(error) if error.code() == 11 => {}
        Err(Error::Refused(refused)) => differences.push(refused.message),
        answered => answered?,
    }
    if differences.is_empty() {
        return Ok(());
    }
    Err(Error::Differs(differences))
}
