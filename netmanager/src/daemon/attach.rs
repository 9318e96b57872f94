//! Handlers of CNI requests.

use std::{error::Error, fs, path::Path};

use netmanager_api::{
    causes::chain,
    cni::{AttachmentKey, PodRef, Refused, Reply, Request, Reserve, Reserved, Resident},
    stream::Pods,
};

use super::{
    node::{ATTACHMENTS_FILE, Node},
    wall_ms,
};
use crate::{
    attachments::{AttachError, Attachment, Attachments},
    datapath::{Datapath, Hook},
    install::Chainer,
    links::Link,
    socket::pending_releases,
};

/// CNI error codes (spec 1.1, section 5); 100 and up are ours.
const CODE_IO: u32 = 5;
const CODE_CONFIG: u32 = 7;
const CODE_TRY_AGAIN: u32 = 11;
const CODE_NOT_AVAILABLE: u32 = 50;
const CODE_NOT_ATTACHED: u32 = 100;
/// Time allowed to activate a reservation, ms. Runtimes abandon an ADD much sooner.
const RESERVATION_MS: u64 = 60_000;

impl Node {
    pub(super) async fn answer(&mut self, request: Request) -> Reply {
        let result = match request {
            Request::Reserve(reserve) => self.reserve(&reserve).map(Reply::Reserved),
            Request::Activate { key, host_ifindex } => self
                .activate(&key, host_ifindex)
                .await
                .map(|()| Reply::Done),
            Request::Release { key } => self.release(&[key]).await.map(|()| Reply::Done),
            Request::Check { key } => self.check(&key).map(|()| Reply::Done),
            Request::Gc { network, keep } => {
                let garbage = self.attachments.not_kept(&network, &keep);
                self.release(&garbage).await.map(|()| Reply::Done)
            }
            Request::Status => self.status().map(|()| Reply::Done),
            Request::Lookup { pod } => Ok(Reply::Found {
                pod: self.resident(&pod).cloned(),
            }),
        };
        result.unwrap_or_else(Reply::Refused)
    }

    pub(super) fn is_on_kubernetes(&self) -> bool {
        self.pods.is_some() || self.parts.settings.enrolment.is_some()
    }

    /// The pod as the agent has listed it.
    pub(super) fn resident(&self, pod: &PodRef) -> Option<&Resident> {
        let resident = self.pods.as_ref()?.residents.get(&pod.key());
        resident.filter(|it| pod.uid.is_empty() || it.uid == pod.uid)
    }

    fn reserve(&mut self, request: &Reserve) -> Result<Reserved, Refused> {
        let Some(table) = self.table.clone() else {
            return Err(refused(CODE_TRY_AGAIN, self.why_no_table()));
        };
        let mut next = self.attachments.clone();
        let (gateway6, gateway4) = next
            .node_addresses(&table, wall_ms())
            .map_err(|error| refuse(&error))?;
        let mut request = request.clone();
        // A Kubernetes pod's own claim is not trusted: the agent identifies it through the API server.
        if let Some(resident) = self.resident(&request.pod) {
            request.pod.uid.clone_from(&resident.uid);
        }
        if self.is_on_kubernetes() && !request.pod.uid.is_empty() {
            let pods = self.pods.as_ref();
            request.instance = pods
                .and_then(|pods| pods.instances.get(&request.pod.uid))
                .cloned();
        }
        let attachment = next
            .reserve(&request, &table, wall_ms())
            .map_err(|error| refuse(&error))?
            .clone();
        self.keep(next)?;
        tracing::info!(
            pod = %format_args!("{}/{}", attachment.pod.namespace, attachment.pod.name),
            addr6 = %attachment.addr6,
            addr4 = ?attachment.addr4,
            link = attachment.host_ifname,
            "reserved mesh addresses for a pod's interface"
        );
        if attachment.addr4.is_none() && table.mesh.prefix4.is_some() {
            tracing::warn!(
                addr6 = %attachment.addr6,
                help = "restore the connection to the leads, or remove unused nodes if the mesh's IPv4 range is full; then replace the pod",
                "the leads allocated no further IPv4 block to this node: the new pod gets only an IPv6 mesh address"
            );
        }
        Ok(Reserved {
            endpoint: attachment.number,
            host_ifname: attachment.host_ifname,
            mac: attachment.mac.to_string(),
            host_mac: attachment.host_mac.to_string(),
            addr6: attachment.addr6,
            addr4: attachment.addr4,
            gateway6,
            gateway4: gateway4.filter(|_| attachment.addr4.is_some()),
            mesh6: table.mesh.prefix6,
            mesh4: table.mesh.prefix4.filter(|_| attachment.addr4.is_some()),
            mtu: self.parts.mtu,
        })
    }

    /// Applies the agent's mapping of pods to instances.
    pub(super) async fn take_pods(&mut self, pods: Option<Pods>) {
        let mut next = self.attachments.clone();
        if let Some(pods) = &pods {
            next.add_uids(&pods.residents);
            next.identify(&pods.instances);
            if let Some(chainer) = &self.parts.chainer {
                chainer.set_namespaces(pods.namespaces.clone());
            }
        }
        self.pods = pods;
        if next == self.attachments {
            return;
        }
        if let Err(refused) = self.keep(next) {
            tracing::error!(
                error = refused.message,
                "failed to save which service each of this node's pods belongs to"
            );
        }
        self.reconcile().await;
    }

    async fn activate(&mut self, key: &AttachmentKey, ifindex: u32) -> Result<(), Refused> {
        let attachment = self
            .attachments
            .get(key)
            .map_err(|error| refuse(&error))?
            .clone();
        let name = nix::net::if_::if_indextoname(ifindex).ok();
        if name.as_deref().and_then(|name| name.to_str().ok()) != Some(&attachment.host_ifname) {
            let wanted = &attachment.host_ifname;
            let message = format!(
                "link {ifindex} is {name:?}, not {wanted}: make the host-side link by the reserved name in the NetManager's network namespace"
            );
            return Err(refused(CODE_CONFIG, message));
        }
        self.parts
            .datapath
            .attach(ifindex, Hook::Pod)
            .map_err(|error| refused(CODE_IO, chain(&error)))?;
        let mut next = self.attachments.clone();
        next.activate(key, ifindex)
            .map_err(|error| refuse(&error))?;
        self.keep(next)?;
        self.reconcile().await;
        match &self.trouble {
            None => Ok(()),
            Some(trouble) => Err(refused(CODE_TRY_AGAIN, trouble.clone())),
        }
    }

    /// Forgets attachments; goes on after an error and reports all of them.
    async fn release(&mut self, keys: &[AttachmentKey]) -> Result<(), Refused> {
        let mut next = self.attachments.clone();
        let gone: Vec<Attachment> = keys
            .iter()
            .filter_map(|key| next.release(key, wall_ms()))
            .collect();
        if gone.is_empty() {
            return Ok(());
        }
        self.keep(next)?;
        self.reconcile().await;
        let mut errors = Vec::new();
        for attachment in gone {
            tracing::info!(addr6 = %attachment.addr6, link = attachment.host_ifname, "released the mesh addresses of a pod's interface");
            if let Some(ifindex) = attachment.host_ifindex
                && let Err(error) = self.parts.datapath.detach(ifindex)
            {
                errors.push(chain(&error));
            }
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(refused(CODE_IO, errors.join("; ")))
        }
    }

    fn check(&self, key: &AttachmentKey) -> Result<(), Refused> {
        let attachment = self.attachments.get(key).map_err(|error| refuse(&error))?;
        let name = &attachment.host_ifname;
        let Some(ifindex) = attachment.host_ifindex else {
            let message = format!("{name} is reserved but was never activated: attach it again");
            return Err(refused(CODE_NOT_ATTACHED, message));
        };
        match self.parts.datapath.is_attached(ifindex, Hook::Pod) {
            Ok(true) => Ok(()),
            Ok(false) => {
                let message = format!("{name} has lost its eBPF program: attach it again");
                Err(refused(CODE_NOT_ATTACHED, message))
            }
            Err(error) => Err(refused(CODE_TRY_AGAIN, chain(&error))),
        }
    }

    fn status(&self) -> Result<(), Refused> {
        let chainer = self.parts.chainer.as_ref();
        if let Some(error) = chainer.and_then(Chainer::error) {
            return Err(refused(CODE_NOT_AVAILABLE, error));
        }
        // The entry lacks its namespaces until the agent has named them.
        let awaits_pods =
            chainer.is_some() && self.parts.settings.enrolment.is_some() && self.pods.is_none();
        let why = match (&self.table, &self.trouble) {
            (Some(_), None) if awaits_pods => {
                "its agent has not sent the list of the attached namespaces yet; if it lasts, get weft-agent ready, and let this node reach it on TCP 7100".to_owned()
            }
            (Some(_), None) => return Ok(()),
            (Some(_), Some(trouble)) => trouble.clone(),
            (None, _) => self.why_no_table(),
        };
        Err(refused(CODE_NOT_AVAILABLE, why))
    }

    fn why_no_table(&self) -> String {
        let settings = &self.parts.settings;
        match (&settings.agent, &settings.table) {
            (Some(agent), _) => format!(
                "node {} has no number yet: its agent at {} has not handed it a table; if it lasts, check that the agent runs, that this node reaches it, and that the leads have a quorum",
                settings.node, agent.address
            ),
            (None, Some(path)) => format!(
                "node {} has no number yet: {} holds no usable table",
                settings.node,
                path.display()
            ),
            (None, None) => format!(
                "node {} has no number: it follows neither an agent (--agent) nor a file (--table)",
                settings.node
            ),
        }
    }

    /// Persists `next`, then makes it current.
    fn keep(&mut self, next: Attachments) -> Result<(), Refused> {
        if next != self.attachments {
            self.parts
                .store
                .save(ATTACHMENTS_FILE, &next)
                .map_err(|error| refused(CODE_IO, chain(&error)))?;
            self.attachments = next;
        }
        Ok(())
    }

    /// Lists the links, rechecking expected ones that the dump may have skipped.
    async fn links_there(&self) -> Result<Vec<Link>, Box<dyn Error + Send + Sync>> {
        let links = self.parts.links.list().await?;
        let mut known = self.parts.datapath.links()?;
        known.extend(self.attachments.iter().filter_map(|it| it.host_ifindex));
        Ok(self.parts.links.complete(links, &known).await?)
    }

    /// Releases attachments whose link vanished with its namespace, unactivated reservations whose namespace is gone,
    /// and queued releases.
    pub(super) async fn collect_garbage(&mut self) {
        let links = match self.links_there().await {
            Ok(links) => links,
            Err(error) => {
                tracing::warn!(
                    error = chain(&*error),
                    "failed to list network interfaces to clean up after deleted pods"
                );
                return;
            }
        };
        let present = links.iter().map(|link| link.ifindex).collect();
        if let Err(error) = self.parts.datapath.forget_links(&present) {
            tracing::warn!(
                error = chain(&error),
                "failed to clean up the eBPF state of deleted network interfaces"
            );
        }
        let oldest = wall_ms().saturating_sub(RESERVATION_MS);
        let is_gone = |attachment: &Attachment| match attachment.host_ifindex {
            Some(ifindex) => !links
                .iter()
                .any(|link| link.ifindex == ifindex && link.name == attachment.host_ifname),
            None => attachment.since_ms < oldest && !Path::new(&attachment.netns).exists(),
        };
        let mut keys: Vec<AttachmentKey> = self
            .attachments
            .iter()
            .filter(|attachment| is_gone(attachment))
            .map(|attachment| attachment.key.clone())
            .collect();
        let queued = pending_releases(&self.parts.settings.socket);
        keys.extend(queued.iter().filter_map(|(_, request)| match request {
            Request::Release { key } => Some(key.clone()),
            _ => None,
        }));
        if let Err(error) = self.release(&keys).await {
            tracing::warn!(%error, "failed to release the mesh addresses of deleted pods");
            return;
        }
        for (path, _) in queued {
            if let Err(error) = fs::remove_file(&path) {
                tracing::warn!(path = %path.display(), %error, "failed to remove a queued CNI release request");
            }
        }
    }
}

fn refused(code: u32, message: String) -> Refused {
    Refused { code, message }
}

fn refuse(error: &AttachError) -> Refused {
    let code = match error {
        AttachError::NoAddress4 { .. } => CODE_TRY_AGAIN,
        AttachError::Mac(_) => CODE_CONFIG,
        AttachError::Unknown { .. } => CODE_NOT_ATTACHED,
        AttachError::NoNumber | AttachError::Mesh(_) | AttachError::NameTaken { .. } => {
            CODE_NOT_AVAILABLE
        }
    };
    refused(code, error.to_string())
}
