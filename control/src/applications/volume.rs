//! `weft volume`, and the table of `weft get volumes`.

use ::http::Method;
use clap::{Args, Subcommand};
use control_api::{http::Changed, volume::Volume};
use control_model::{
    goal::Bytes,
    name::{Name, Slot},
};

use crate::{
    client::{ApiRequest, IdempotencyArgs},
    show::{Rows, or_dash},
    user::{Common, slot},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Volumes {
    /// Deletes a slot's volumes and their data, unless they are in use. The files of a hostPath volume are kept.
    Delete(Delete),
}

impl Volumes {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Delete(delete) => delete.run(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// The replica, as namespace/application/service/N, where N is its number.
    #[arg(value_parser = slot)]
    slot: Slot,
    /// Only the volume of this name.
    #[arg(long)]
    name: Option<Name>,
    /// Only the volume's copy in this cluster; needed if several have one.
    #[arg(long)]
    cluster: Option<Name>,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    common: Common,
}

impl Delete {
    fn run(self) -> anyhow::Result<()> {
        let slot = &self.slot;
        let options = [("name", &self.name), ("cluster", &self.cluster)];
        let given = options
            .iter()
            .filter_map(|(key, value)| Some(format!("{key}={}", value.as_ref()?)));
        let query = given.collect::<Vec<_>>().join("&");
        let path = format!("/v1/volumes/{}/{}?{query}", slot.service, slot.instance);
        let ask = ApiRequest {
            method: Method::DELETE,
            key: self.once.key(),
            ..ApiRequest::get(&path)
        };
        let text = |_: &Changed| {
            format!(
                "the volume of {slot} is being deleted: weft get volumes lists it until it is gone"
            )
        };
        self.common.answer(&ask, text)
    }
}

impl Rows for Volume {
    const HEADER: &'static [&'static str] =
        &["SLOT", "VOLUME", "CLUSTER", "SIZE", "STATE", "HOST PATH"];
    const IS_NAMESPACED: bool = true;

    fn row(&self) -> Vec<String> {
        let size = self
            .bytes
            .map(|bytes| Bytes::new(bytes).rounded().to_string());
        vec![
            self.slot.clone(),
            self.name.clone(),
            self.cluster.clone(),
            size.unwrap_or_else(|| "-".to_owned()),
            self.state.clone(),
            self.host_path.clone().unwrap_or_default(),
        ]
    }

    const WIDE_HEADER: &'static [&'static str] = &["NODE"];

    fn wide_row(&self) -> Vec<String> {
        vec![or_dash(self.node.as_ref())]
    }
}
