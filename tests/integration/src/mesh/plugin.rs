//! The CNI plugin, called as a container runtime calls it.

use std::{
    io::Write,
    net::{Ipv4Addr, Ipv6Addr},
    process::{Command, Stdio},
};

use netmanager_api::{
    cni::AttachmentKey,
    stream::InstanceRef,
    table::{Backend, BackendState},
};
use serde_json::{Value, json};

use super::{Node, SOON};
use crate::{Netns, wait_for};

/// The error code "try again later" (CNI spec 1.1, section 5 "Error").
const TRY_AGAIN: u64 = 11;
const NETWORK: &str = "weft";
/// The interface that it makes.
const IFNAME: &str = "net1";

/// A namespace's interface in the mesh.
#[derive(Clone, Debug)]
pub struct Attachment {
    /// Its node's number.
    pub node: u32,
    pub key: AttachmentKey,
    pub addr4: Option<Ipv4Addr>,
    pub addr6: Ipv6Addr,
    /// The plugin's result.
    pub result: Value,
}

impl Attachment {
    /// Its number on the node.
    #[must_use]
    pub fn endpoint(&self) -> u32 {
        self.addr6.to_bits() as u32
    }

    /// It as a backend of a table.
    #[must_use]
    pub fn backend(&self, instance: u32, state: BackendState) -> Backend {
        Backend {
            instance,
            epoch: 1,
            node: self.node,
            addr6: self.addr6,
            addr4: self.addr4,
            state,
            unready: false,
            ports: None,
        }
    }
}

/// The `CNI_ARGS` of an instance.
#[must_use]
pub fn cni_args(instance: &InstanceRef) -> String {
    format!(
        "WEFT_SERVICE={};WEFT_INSTANCE_NUMBER={};WEFT_EPOCH={}",
        instance.service, instance.instance, instance.epoch
    )
}

impl Node {
    /// Attaches a namespace with these `CNI_ARGS`, retrying while the plugin returns "try again later".
    pub fn add(&self, pod: &Netns, args: &str) -> Attachment {
        let result = wait_for("an attachment", SOON, || {
            let result = self.execute(pod, args);
            (result["code"] != TRY_AGAIN).then_some(result)
        });
        let name = &result["interfaces"][1]["name"];
        assert_eq!(name, IFNAME, "weft-cni ADD: {result}\n{}", self.log());
        let ips = result["ips"].as_array().unwrap().iter();
        let addresses = ips.filter_map(|ip| ip["address"].as_str()?.split('/').next());
        Attachment {
            node: self.number,
            key: AttachmentKey {
                network: NETWORK.into(),
                container_id: pod.name().into(),
                ifname: IFNAME.into(),
            },
            addr4: addresses.clone().find_map(|it| it.parse().ok()),
            addr6: addresses.clone().find_map(|it| it.parse().ok()).unwrap(),
            result,
        }
    }

    fn execute(&self, pod: &Netns, args: &str) -> Value {
        let network = json!({
            "cniVersion": "1.1.0", "name": NETWORK, "type": "weft-cni", "socket": self.path("cni.sock"),
        });
        let program = self.binary("weft-cni");
        let mut plugin = Command::new(&program);
        plugin
            .env_clear()
            .env("CNI_COMMAND", "ADD")
            .env("CNI_CONTAINERID", pod.name())
            .env("CNI_NETNS", pod.path())
            .env("CNI_IFNAME", IFNAME)
            .env("CNI_PATH", program.parent().unwrap())
            .env("CNI_ARGS", args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = self.netns.run(|| plugin.spawn()).unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(network.to_string().as_bytes()).unwrap();
        drop(stdin);
        let output = child.wait_with_output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap()
    }
}
