//! `weft kubernetes check`.

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use control_model::{declared::Severity, name::Name};
use ipnet::Ipv4Net;
use kube::{Client, Config, config::KubeConfigOptions};
use weft_agent_kubernetes::preflight::{Report, Survey};
use weft_lead::authority::DEFAULT_PREFIX4;

use crate::user::Output;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// The kubeconfig's context; by default the current one.
    #[arg(long, value_name = "NAME")]
    kube_context: Option<String>,
    /// The chart's namespace.
    #[arg(short, long, default_value = "weft-system")]
    namespace: Name,
    /// The mesh's IPv4 space.
    #[arg(long, value_name = "PREFIX", default_value_t = DEFAULT_PREFIX4)]
    prefix4: Ipv4Net,
    #[command(flatten)]
    output: Output,
}

impl Check {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let config = match self.kube_context {
            None => Config::infer()
                .await
                .context("found no cluster: set KUBECONFIG")?,
            context => Config::from_kubeconfig(&KubeConfigOptions {
                context,
                ..Default::default()
            })
            .await
            .context("failed to use --kube-context")?,
        };
        let failed = format!("failed to read the cluster at {}", config.cluster_url);
        let client = Client::try_from(config).context(failed.clone())?;
        let survey =
            tokio::time::timeout(TIMEOUT, Survey::read(&client, self.namespace.as_str())).await;
        let report = survey
            .context(failed.clone())?
            .context(failed)?
            .check(Some(self.prefix4));
        self.output.format.write(&report, text)?;
        ensure!(
            report
                .findings
                .iter()
                .all(|it| it.severity != Severity::Fault),
            "Weft does not work in this cluster as it is"
        );
        Ok(())
    }
}

fn text(report: &Report) -> String {
    let mut text = String::new();
    for finding in &report.findings {
        let verdict = match finding.severity {
            Severity::Fault => "FAULT",
            Severity::Warning => "warning",
            Severity::Ok => "ok",
        };
        text += &format!("{verdict:<9}{}\n", finding.message);
        if !finding.remedy.is_empty() {
            text += &format!("{:<9}-> {}\n", "", finding.remedy);
        }
    }
    text += match report.values.is_empty() {
        true => "\nThe chart's defaults suit this cluster.",
        false => "\nGive Helm these values:",
    };
    for (name, value) in &report.values {
        // A path comes from the cluster, and goes into a shell.
        text += &format!("\n  --set '{name}={}'", value.replace('\'', r"'\''"));
    }
    text
}
