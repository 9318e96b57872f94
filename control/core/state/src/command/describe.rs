//! Commands in words, for the audit log.

use super::{Command, NodeData};
use crate::access::{NodeRenewal, SiteChange};

impl Command {
    /// A short description for the audit log.
    #[must_use]
    pub fn what(&self) -> String {
        match self {
            Self::RegisterCluster { cluster, .. } => format!("add cluster {cluster}"),
            Self::ForgetCluster { cluster, .. } => format!("forget cluster {cluster}"),
            Self::DrainCluster { cluster } => format!("drain cluster {cluster}"),
            Self::UndrainCluster { cluster } => format!("use cluster {cluster} again"),
            Self::DrainNode { node, data } => format!("drain node {node}{}", data.suffix()),
            Self::UndrainNode { node } => format!("use node {node} again"),
            Self::RemoveNode { node, data } => format!("remove node {node}{}", data.suffix()),
            Self::Apply(application) => format!("apply {}", application.name),
            Self::Delete { application } => format!("delete {application}"),
            Self::StartMigration(start) => format!("move {} to {}", start.slot, start.to),
            Self::Learn(record) => format!("hand back the lost changes of {}", record.name),
            Self::Restore(_) | Self::RestoreText(_) => "restore a backup".to_owned(),
            Self::CreateToken { name, access, .. } => format!("create token {name} ({access})"),
            Self::RevokeToken { name } => format!("revoke token {name}"),
            Self::RevokeCertificate {
                holder,
                certificate: Some(certificate),
            } => format!("revoke certificate {certificate} of {holder}"),
            Self::RevokeCertificate { holder, .. } => {
                format!("revoke the certificates of {holder}")
            }
            Self::Invite {
                cluster,
                sealed: Some(_),
                ..
            } => format!("invite cluster {cluster} to join with a lead"),
            Self::Share { lead, .. } => format!("note the shared namespaces of lead {lead}"),
            Self::Invite { cluster, .. } => format!("invite cluster {cluster} to join"),
            Self::Withdraw { cluster } => format!("withdraw the invitation of cluster {cluster}"),
            Self::Join(join) => format!("issue a certificate to cluster {}", join.cluster),
            Self::InviteMany(it) => {
                let what = format!(
                    "create join string {} --uses {} {}",
                    it.name, it.uses, it.facts
                );
                what.trim_end().to_owned()
            }
            Self::RevokeJoinString { name } => format!("revoke join string {name}"),
            Self::JoinAsNew { string, join } => {
                format!(
                    "issue a certificate to cluster {} by join string {string}",
                    join.cluster
                )
            }
            Self::Renew(renewal) => format!("renew the certificate of cluster {}", renewal.cluster),
            Self::InviteNode {
                cluster,
                sealed: Some(_),
                ..
            } => format!("invite a host to join cluster {cluster} as a lead"),
            Self::InviteNode { cluster, .. } => format!("invite a host to join cluster {cluster}"),
            Self::WithdrawNodes { cluster } => {
                format!("withdraw the invitations of hosts to cluster {cluster}")
            }
            Self::JoinNode { node, join } => {
                format!("issue a certificate to node {}/{node}", join.cluster)
            }
            Self::RenewNode(it) => {
                format!("renew the certificate of node {}/{}", it.cluster, it.node)
            }
            Self::SignNode(it) => {
                let NodeRenewal { cluster, node, .. } = &it.request;
                format!("issue a certificate to node {cluster}/{node} on the agent's host")
            }
            Self::TakeOver(it) => {
                let NodeRenewal { cluster, node, .. } = &it.signing.request;
                format!("make node {cluster}/{node} the agent of its cluster")
            }
            Self::Unseal { .. } => "hand the sealed CA to a new lead".to_owned(),
            Self::Rewind { .. } => "set log time back to the corrected clock".to_owned(),
            Self::LeaveCluster { cluster } => format!("let cluster {cluster} leave"),
            Self::SetQuota { namespace, quota } => {
                format!("set the quota of namespace {namespace} to {quota}")
            }
            Self::RemoveQuota { namespace } => format!("remove the quota of namespace {namespace}"),
            Self::AllowPublishing { namespace } => {
                format!("allow namespace {namespace} to publish ports")
            }
            Self::DenyPublishing { namespace } => {
                format!("forbid namespace {namespace} to publish ports")
            }
            Self::AllowPrivileges { namespace } => {
                format!("allow privileges in namespace {namespace}")
            }
            Self::PushImage {
                namespace,
                name,
                digest,
            } => {
                let verb = if digest.is_some() { "push" } else { "remove" };
                format!("{verb} image {name} in namespace {namespace}")
            }
            Self::DenyPrivileges { namespace } => {
                format!("forbid privileges in namespace {namespace}")
            }
            Self::AcknowledgeLoss => "acknowledge the loss of history".to_owned(),
            Self::NoteFounder { lead } => format!("note that lead {lead} has started"),
            Self::Restrict { namespace } => format!("restrict namespace {namespace}"),
            Self::Unrestrict { namespace } => format!("unrestrict namespace {namespace}"),
            Self::SetGrant {
                namespace,
                grant,
                is_given: true,
            } => format!("grant {} to namespace {namespace}", grant.as_str()),
            Self::SetGrant {
                namespace, grant, ..
            } => format!("revoke {} from namespace {namespace}", grant.as_str()),
            Self::ChangeSiteSecret {
                namespace,
                name,
                change,
            } => match change {
                SiteChange::Generate(_) => format!("generate secret {namespace}/{name}"),
                SiteChange::Set(site, _) => {
                    format!("set secret {namespace}/{name} for cluster {site}")
                }
                SiteChange::Delete(site) => {
                    format!("delete secret {namespace}/{name} for cluster {site}")
                }
            },
            Self::StateFacts(it) => {
                let unset = it
                    .unset
                    .iter()
                    .map(|it| format!("--unset {} ", it.as_str()));
                let labels = it.labels.iter().map(|(key, value)| match value {
                    Some(value) => format!("--label {key}={value} "),
                    None => format!("--label {key}- "),
                });
                let text = format!(
                    "set cluster {} {}{}",
                    it.cluster,
                    String::from_iter(unset.chain(labels)),
                    it.set
                );
                text.trim_end().to_owned()
            }
            Self::Restart { service } => format!("restart {service}"),
            Self::Scale { service, replicas } => format!("scale {service} to {replicas}"),
            Self::SetSecret {
                namespace, name, ..
            }
            | Self::StageSecret {
                namespace, name, ..
            } => format!("set secret {namespace}/{name}"),
            Self::ReplaceSecret {
                namespace, name, ..
            } => format!("set secret {namespace}/{name} --now"),
            Self::NoteFolder { application, .. } => format!("note the folder of {application}"),
            Self::DeleteSecret { namespace, name } => format!("delete secret {namespace}/{name}"),
            Self::AbandonVolumes { cluster } => {
                format!("drain cluster {cluster}, abandoning its data")
            }
            Self::KeepSlot { slot, cluster } => format!("keep {slot} in {cluster}"),
            Self::MoveWithoutData { slot, to } => {
                format!("move {slot} to {to}, abandoning its data")
            }
            Self::StartTransfer(it) => {
                let to = it.cluster.as_ref().map_or("another host", |it| it.as_str());
                match &it.snapshot {
                    Some(snapshot) => format!("restore backup {snapshot} of {} to {to}", it.slot),
                    None => format!("move {} to {to}, with its data", it.slot),
                }
            }
            Self::RequestBackup { slot } => format!("back up the volumes of {slot}"),
            Self::MoveToHost { slot, to } => format!("move {slot} to {to}, abandoning its data"),
            Self::UseCopy { slot, copy } => format!("start {slot} on the copy {copy}"),
            Self::DeleteVolume {
                slot,
                copy: Some(copy),
                ..
            } => format!("delete the copy {copy} of {slot}"),
            Self::DeleteVolume { slot, .. } => format!("delete a volume of {slot}"),
            Self::Fleet { fleet, step, .. } => format!("{} fleet {fleet}", step.verb()),
            Self::SetValues { cluster, values } => {
                let keys = control_model::text::listed(values.keys().map(String::as_str));
                format!("change the values {keys} of cluster {cluster}")
            }
            Self::RollBack { service, .. } => format!("roll back {service}"),
            Self::Declare { declaration, .. } => declaration.what(),
            Self::Once(once) => once.command.what(),
            Self::Signed(signed) => signed.what.clone(),
            other => {
                let form = format!("{other:?}");
                let name = form.split(|c: char| !c.is_alphanumeric()).next();
                name.unwrap_or_default().to_owned()
            }
        }
    }
}

impl NodeData {
    fn suffix(self) -> &'static str {
        match self {
            Self::Keep => "",
            Self::Abandon => ", abandoning its data",
        }
    }
}
