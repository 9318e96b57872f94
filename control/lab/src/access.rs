//! Finds the lab that commands on the host use.

use std::{
    env, fs,
    net::SocketAddr,
    os::unix::fs::chown,
    path::{Path, PathBuf},
};

use crate::{
    error::LabError,
    folder::{Lab, ids},
    gateway::Forwarded,
    mesh,
    process::{MARK, OWN_NETNS, netns_of},
};

/// The way from the host to a lab's leads.
#[derive(Clone, Debug)]
pub struct HostAccess {
    lab: Lab,
    /// Addresses on the host's loopback.
    pub leads: Vec<SocketAddr>,
    /// The folder with the admin's certificate.
    pub credentials: PathBuf,
}

impl HostAccess {
    /// Takes the lab `id`, else that of `WEFT_LAB`, else the only one.
    ///
    /// # Errors
    /// If the choice is ambiguous, or the lab is out of the caller's reach.
    pub fn find(id: Option<&str>) -> Result<Option<Self>, LabError> {
        let Some(lab) = select(id)? else {
            return Ok(None);
        };
        let Some(Forwarded { leads, .. }) = Forwarded::read(&lab).filter(|_| is_connected(&lab))
        else {
            return Err(LabError::NoGateway { id: lab.id });
        };
        let credentials = PathBuf::from(mesh::credentials(&lab, mesh::USER));
        if fs::File::open(credentials.join("tls.key")).is_err() {
            return Err(LabError::ForeignLab { id: lab.id });
        }
        Ok(Some(Self {
            lab,
            leads,
            credentials,
        }))
    }

    #[must_use]
    pub fn id(&self) -> &str {
        &self.lab.id
    }

    /// A line with the URL of a published port on the host; `None` until the gateway listens for it.
    #[must_use]
    pub fn describe_port(&self, service: &str, protocol: &str, port: u16) -> Option<String> {
        let mut ports = Forwarded::read(&self.lab)?.ports.into_iter();
        let found = ports.find(|it| {
            (&*it.key.service, &*it.key.protocol, it.key.port) == (service, protocol, port)
        });
        found.map(|it| it.to_string())
    }
}

/// The ID of a lab, chosen as by [`HostAccess::find`], and the directory that holds the `images` of all its nodes.
///
/// # Errors
/// If the choice is ambiguous, the nodes share no store, or the caller is not root.
pub fn image_data_dir(id: Option<&str>) -> Result<Option<(String, PathBuf)>, LabError> {
    match select(id)? {
        Some(_) if !nix::unistd::geteuid().is_root() => Err(LabError::ImagesNeedRoot),
        Some(lab) if !lab.images().exists() => Err(LabError::NoSharedImages { id: lab.id }),
        lab => Ok(lab.map(|lab| (lab.id, lab.data))),
    }
}

/// An empty name selects no lab.
fn select(id: Option<&str>) -> Result<Option<Lab>, LabError> {
    if let Some(id) = id.or(env::var(MARK).ok().as_deref()) {
        return (!id.is_empty()).then(|| Lab::find(Some(id))).transpose();
    }
    let mut labs = Lab::all().unwrap_or_default();
    labs.retain(|lab| !lab.is_dead() && is_connected(lab));
    match labs.len() {
        0 | 1 => Ok(labs.pop()),
        _ => Err(LabError::SeveralLabs { ids: ids(&labs) }),
    }
}

/// True if the lab's gateway listens on the caller's loopback.
fn is_connected(lab: &Lab) -> bool {
    let host = lab.manifest().ok().and_then(|it| it.host);
    host.is_some() && host == netns_of(Path::new(OWN_NETNS))
}

/// The ID of the user who runs this command through sudo.
pub(crate) fn sudo_user() -> Option<u32> {
    env::var("SUDO_UID").ok()?.parse().ok()
}

/// Gives that user the admin's credentials. Nobody else gets them, because the admin can run programs as root.
pub(crate) fn grant_to_sudo_user(lab: &Lab) -> Result<(), LabError> {
    let dir = PathBuf::from(mesh::credentials(lab, mesh::USER));
    let files = fs::read_dir(&dir).map_err(LabError::file(&dir))?;
    let mut paths = files.flatten().map(|it| it.path()).chain([dir]);
    paths.try_for_each(|path| chown(&path, sudo_user(), None).map_err(LabError::file(path)))
}
