//! Names the node endpoint of a Kubernetes node so that Calico skips it.
//!
//! Every minute, Calico's default address detection (`first-found`) takes the global address of the last link as the
//! node's. It skips only certain names, `veth*` among them. The link keeps its former name as an alternative one, by
//! which this and earlier releases find it.

use rtnetlink::LinkUnspec;

use super::{Link, Links, LinksError, errno, failed};

/// The node endpoint's name on a node where the NetManager installs the CNI plugin.
pub(crate) const KUBERNETES_NAME: &str = "veth-weft";

impl Links {
    /// Renames the link `name` to [`KUBERNETES_NAME`]. It may be down afterwards.
    pub(super) async fn hide_from_calico(&self, name: &str) -> Result<(), LinksError> {
        match self.by_name(name).await? {
            Some(link) if link.name == KUBERNETES_NAME => return Ok(()),
            Some(link) => self.rename(&link).await?,
            // A daemon ended between the two steps.
            None => {}
        }
        let Some(link) = self.by_name(KUBERNETES_NAME).await? else {
            return Ok(());
        };
        let request = self.handle.link().property_add(link.ifindex);
        let result = request.alt_ifname(&[name]).execute().await;
        result.map_err(|source| failed(format!("keep {name} as an alternative name"), source))
    }

    async fn rename(&self, link: &Link) -> Result<(), LinksError> {
        let change = || LinkUnspec::new_with_index(link.ifindex);
        let set = |message| self.handle.link().set(message).execute();
        let renamed = change().name(KUBERNETES_NAME).build();
        let failed = |source| failed(format!("rename {} to {KUBERNETES_NAME}", link.name), source);
        match set(renamed.clone()).await {
            Err(error) if errno(&error) == Some(libc::EBUSY) => {}
            result => return result.map_err(failed),
        }
        // Before Linux 6.2, the link must be down. That ends the connections which are masqueraded to its address, those
        // of published ports, and so would moving the address. A node without Calico thus waits for its next boot.
        if self.list().await?.iter().any(is_calicos) {
            set(change().down().build()).await.map_err(failed)?;
            set(renamed).await.map_err(failed)?;
        }
        Ok(())
    }
}

/// Recognises its pods' links (`cali*`) and its tunnels (`vxlan.calico`, `wireguard.cali`, `tunl0`).
fn is_calicos(link: &Link) -> bool {
    link.name.contains("cali") || (link.name == "tunl0" && link.is_up)
}
