//! Images in a lab, whose nodes share one store and pull through the host. `weft lab up` sets the variables.

use std::{env, net::IpAddr, path::Path, process::Command};

use weft_image::{Error, PullJob, Store};

/// Opens the lab's store, or outside a lab the one in the data directory.
pub(crate) fn open_store(data: &Path) -> Result<Store, Error> {
    match env::var_os("WEFT_LAB_IMAGES") {
        Some(dir) => Ok(Store::open(dir.as_ref())?.shared_by(&data.to_string_lossy())),
        None => Store::open(&data.join("images")),
    }
}

/// Moves a pull to the lab's host, unless its registry or the proxy is inside the lab.
pub(crate) fn route_pull(job: &mut PullJob, command: &mut Command) {
    let has_proxy = env::var_os("HTTPS_PROXY").is_some_and(|it| !it.is_empty());
    if let Some(netns) = env::var_os("WEFT_LAB_HOST_NETNS")
        && !has_proxy
        && !job.first_address().is_some_and(is_in_lab)
    {
        job.netns = Some(netns.into());
        command.env(
            "HTTPS_PROXY",
            env::var_os("WEFT_LAB_HOST_PROXY").unwrap_or_default(),
        );
    }
}

/// True for the public addresses of labs: 100.64.0.0/10 and 2001:db8::/32.
fn is_in_lab(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => matches!(address.octets(), [100, 64..128, ..]),
        IpAddr::V6(address) => matches!(address.segments(), [0x2001, 0xdb8, ..]),
    }
}
