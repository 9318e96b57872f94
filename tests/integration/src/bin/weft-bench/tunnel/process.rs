//! A userspace WireGuard process that the bench configures itself: Weft's tunnel or wireguard-go.

use std::{
    fs,
    os::unix::net::UnixStream,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context, Result};
use tempfile::TempDir;
use weft_netmanager::tunnel::{mtu_over, socket_path};
use weft_rig::command::Process;
use weft_tests::{Netns, wait_for};
use wireguard_control::{Backend, Device, DeviceUpdate, Key};

use super::{PATIENCE, UNDERLAY_MTU};

static NEXT: AtomicU32 = AtomicU32::new(0);

#[derive(Debug)]
pub(super) struct TunnelProcess {
    process: Process,
    pub(super) device: String,
    _state: Option<TempDir>,
}

impl TunnelProcess {
    pub(super) fn weft(netns: &Netns, binaries: &Path) -> Result<Self> {
        let state = tempfile::tempdir().context("failed to make the tunnel's folder")?;
        let mut command = Command::new(binaries.join("weft-netmanager"));
        command.args(["tunnel", "--port", "0", "--state"]);
        command.arg(state.path()).arg("--name");
        Self::start(netns, command, Some(state))
    }

    pub(super) fn wireguard_go(netns: &Netns, program: &Path) -> Result<Self> {
        // A session of its own, as Weft's tunnel has: with autogroup the kernel divides time between sessions first.
        let mut command = Command::new("setsid");
        command.arg(program).arg("--foreground");
        let tunnel = Self::start(netns, command, None)?;
        tunnel.apply(DeviceUpdate::new().set_private_key(Key::generate_private()))?;
        let (device, mtu) = (&tunnel.device, mtu_over(UNDERLAY_MTU));
        netns.ip(&format!("link set {device} mtu {mtu} up"))?;
        Ok(tunnel)
    }

    /// `command` takes the device's name as its last argument.
    fn start(netns: &Netns, mut command: Command, state: Option<TempDir>) -> Result<Self> {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let device = format!("wu{}-{number}", std::process::id());
        command.arg(&device);
        let tunnel = Self {
            process: netns.spawn(command.stdout(Stdio::null()).stderr(Stdio::null()))?,
            device,
            _state: state,
        };
        wait_for(&format!("the socket of {command:?}"), PATIENCE, || {
            UnixStream::connect(socket_path(&tunnel.device)).ok()
        });
        Ok(tunnel)
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.0.id()
    }

    pub(super) fn get(&self) -> Result<Device> {
        Device::get(&self.device.parse()?, Backend::Userspace)
            .with_context(|| format!("failed to read {}", self.device))
    }

    pub(super) fn apply(&self, update: DeviceUpdate) -> Result<()> {
        update
            .apply(&self.device.parse()?, Backend::Userspace)
            .with_context(|| format!("failed to configure {}", self.device))
    }
}

impl Drop for TunnelProcess {
    fn drop(&mut self) {
        let _ = fs::remove_file(socket_path(&self.device));
    }
}
