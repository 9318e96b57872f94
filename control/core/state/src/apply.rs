//! The one function that changes the Knowledge Base, and the commands that it runs.
//!
//! ```text
//!  log entry --apply(index, batch)--> state' and one Outcome per command
//! ```
//!
//! `apply` is total (any batch gives an outcome, none panics) and deterministic: it reads only the state and the entry.
//! Placement is the proposer's decision and is only rechecked here.
//!
//! A command that concerns one part is a method of that part. One that spans parts is a function here, which names the parts
//! that it needs. It takes the whole Knowledge Base if it needs the index or nearly every part.

use control_model::feature::Feature;

use self::{
    recovery::{orphans, records},
    transfers::start,
    volumes::{
        choice::{self, IfMissing},
        deletion, listing, stamps,
    },
};
use crate::{
    access::{Grants, invalid, short},
    backup,
    base::KnowledgeBase,
    command::{Batch, Command, Once, Signed},
    idempotency::KEY_LIMIT,
    outcome::{Applied, Outcome, Refusal},
    query::joins::check_room,
};

mod admission;
mod backups;
mod checks;
mod claims;
mod cluster;
pub mod declarations;
pub mod dependencies;
mod failback;
mod failures;
pub mod fleets;
mod gaps;
mod history;
mod images;
mod jobs;
mod joins;
mod moves;
mod namespaces;
mod nodes;
mod preemption;
pub mod recovery;
mod replicas;
mod reports;
mod restarts;
mod restore;
pub mod services;
mod slots;
pub mod transfers;
mod updates;
pub mod volumes;

impl KnowledgeBase {
    /// Carries out one entry of the log; one outcome per command, in order.
    pub fn apply(&mut self, index: u64, entry: &Batch) -> Vec<Outcome> {
        self.begin_trail();
        self.meta.advance(index, entry.log_time_ms);
        self.recovery.start_clock(&self.meta);
        let outcomes = entry
            .commands
            .iter()
            .map(|command| apply_one(self, command))
            .collect();
        cluster::rest(self);
        self.settle();
        transfers::advance_transfers(self);
        dependencies::start_dependants(self);
        self.settle();
        outcomes
    }
}

fn apply_one(kb: &mut KnowledgeBase, command: &Command) -> Outcome {
    if let Command::InitMesh(mesh) = command {
        return kb.meta.init_mesh(mesh);
    }
    if kb.meta.mesh().is_none() {
        return Err(Refusal::NoMesh);
    }
    if command.changes_facts() {
        kb.note_facts_change();
    }
    match command {
        Command::InitMesh(_) | Command::Tick => Ok(Applied::Unchanged),
        Command::RegisterCluster {
            cluster,
            session,
            facts,
            term,
        } => {
            kb.clusters.check_term(cluster, *session, *term)?;
            cluster::register_cluster(kb, cluster, *session, facts)
        }
        Command::TakeOver(it) => joins::take_over(kb, it),
        Command::Rewind { to_ms } => recovery::rewind(kb, *to_ms),
        Command::Reincarnate {
            cluster,
            incarnation,
            steps,
        } => recovery::pass_member(kb, cluster, *incarnation, *steps),
        Command::Learn(record) => records::learn(kb, record),
        Command::Resume => recovery::resume(kb),
        Command::Unseal { hash } => kb.access.unseal(&kb.meta, hash),
        Command::Report {
            cluster,
            session,
            report,
        } => reports::report(kb, cluster, *session, report),
        Command::ReportChanges {
            cluster,
            session,
            after,
            changes,
        } => reports::report_changes(kb, cluster, (*session, *after), changes),
        Command::Lost { cluster, session } => cluster::lost(kb, cluster, *session),
        Command::ForgetCluster { cluster, abandon } => {
            cluster::forget_cluster(kb, cluster, *abandon)
        }
        Command::DrainCluster { cluster } => cluster::drain_cluster(kb, cluster, true),
        Command::UndrainCluster { cluster } => cluster::drain_cluster(kb, cluster, false),
        Command::DrainNode { node, data } => nodes::drain_node(kb, node, *data),
        Command::UndrainNode { node } => nodes::undrain_node(kb, node),
        Command::RemoveNode { node, data } => nodes::remove_node(kb, node, *data),
        Command::Apply(application) => declarations::edit(kb, &application.name, |kb| {
            let applied = services::apply_application(kb, application)?;
            Ok(orphans::stop_orphans(kb, &application.name, applied))
        }),
        Command::Delete { application } => declarations::edit(kb, application, |kb| {
            let deleted = services::delete_application(kb, application);
            match orphans::stop_orphans(kb, application, Applied::Unchanged) {
                Applied::Unchanged => deleted,
                stopped => Ok(stopped),
            }
        }),
        Command::Declare {
            cluster,
            session,
            declaration,
        } => {
            kb.clusters.session(cluster, *session)?;
            declarations::declare(kb, cluster, declaration)
        }
        Command::ReportVolumes {
            cluster,
            session,
            volumes,
        } => {
            kb.clusters.session(cluster, *session)?;
            listing::report_volumes(kb, cluster, volumes)
        }
        Command::AbandonVolumes { cluster } => volumes::abandon_volumes(kb, cluster),
        Command::KeepSlot { slot, cluster } => slots::keep(kb, slot, cluster),
        Command::MoveWithoutData { slot, to } => choice::move_without_data(kb, slot, to),
        Command::DeleteVolume {
            slot,
            name,
            cluster,
            copy,
        } => deletion::delete_volume(kb, slot, name.as_ref(), cluster.as_ref(), copy.as_ref()),
        Command::MoveToHost { slot, to } => {
            choice::choose_copy(kb, slot, to, IfMissing::StartEmpty)
        }
        Command::UseCopy { slot, copy } => choice::choose_copy(kb, slot, copy, IfMissing::Refuse),
        Command::EndUpdate {
            service,
            version,
            failure,
        } => updates::end_update(kb, service, *version, failure.as_deref()),
        Command::RollBack { service, version } => declarations::edit(kb, &service.app(), |kb| {
            updates::roll_back(kb, service, *version)
        }),
        Command::StartTransfer(request) => start::start_transfer(kb, request),
        Command::ReportTransfer { transfer, status } => {
            kb.volumes.report_transfer(&kb.meta, *transfer, status)
        }
        Command::RequestBackup { slot } => backups::request_backup(kb, slot),
        Command::Bind(bind) => slots::bind(kb, bind),
        Command::StartMigration(start) => slots::start_migration(kb, start),
        Command::AdvanceMigration {
            slot,
            target,
            event,
        } => slots::advance_migration(kb, slot, *target, *event),
        Command::Unbind { slot, epoch } => slots::unbind(kb, slot, *epoch),
        Command::RaiseLevel { level } if *level > kb.meta.level() => {
            let before = kb.meta.set_level(*level);
            migrate(kb, before);
            Ok(Applied::Changed)
        }
        Command::RaiseLevel { .. } => Ok(Applied::Unchanged),
        Command::Once(once) => self::once(kb, once),
        Command::Restore(backup) => restore::restore(kb, backup),
        Command::RestoreText(text) => match backup::read(text) {
            Ok((_, backup)) => restore::restore(kb, &backup),
            // The lead that received the backup has already parsed it once.
            Err(_) => Err(Refusal::OtherBackup("it cannot be read".to_owned())),
        },
        Command::Signed(signed) => self::signed(kb, signed),
        Command::CreateToken {
            name,
            hash,
            access,
            lasts_ms,
        } => kb
            .access
            .create_token(&kb.meta, name, hash, access, *lasts_ms),
        Command::RevokeToken { name } => kb.access.revoke_token(name),
        Command::RevokeCertificate {
            holder,
            certificate,
        } => joins::revoke_host(
            &kb.meta,
            &mut kb.clusters,
            &mut kb.access,
            holder,
            certificate.as_ref(),
        ),
        Command::Invite {
            cluster,
            hash,
            lasts_ms,
            sealed,
        } => {
            check_room(kb, cluster, None, kb.meta.log_time_ms())?;
            let sealed = sealed.as_deref();
            kb.access
                .invite(&kb.meta, &kb.clusters, cluster, hash, *lasts_ms, sealed)
        }
        Command::InviteMany(invite) => kb.access.invite_many(&kb.meta, invite),
        Command::RevokeJoinString { name } => kb.access.revoke_reusable(name),
        Command::Share { lead, shares } => Ok(kb.access.share(lead, shares.as_ref())),
        Command::Withdraw { cluster } => kb.access.withdraw(cluster),
        Command::Join(join) | Command::JoinAsNew { join, .. } => joins::join(kb, join),
        Command::Renew(renewal) => {
            joins::renewed(&kb.meta, &mut kb.clusters, &mut kb.access, renewal)
        }
        Command::InviteNode {
            cluster,
            hash,
            lasts_ms,
            sealed,
        } => kb.access.invite_node(
            &kb.meta,
            &kb.clusters,
            cluster,
            hash,
            *lasts_ms,
            sealed.as_deref(),
        ),
        Command::WithdrawNodes { cluster } => kb.access.withdraw_nodes(cluster),
        Command::JoinNode { node, join } => joins::join_node(kb, node, join),
        Command::RenewNode(renewal) => kb.access.renew_node(&kb.meta, &kb.clusters, renewal),
        Command::SignNode(signing) => kb.access.sign_node(&kb.meta, &kb.clusters, signing),
        Command::NoteCertificate { cluster, ends_ms } => {
            kb.clusters.note_certificate(cluster, *ends_ms)
        }
        Command::LeaveCluster { cluster } => cluster::leave_cluster(kb, cluster),
        Command::SetQuota { namespace, quota } => kb.access.set_quota(namespace, quota),
        Command::RemoveQuota { namespace } => kb.access.remove_quota(namespace),
        Command::AllowPublishing { namespace } => namespaces::allow_publishing(kb, namespace),
        Command::DenyPublishing { namespace } => namespaces::deny_publishing(kb, namespace),
        Command::AllowPrivileges { namespace } => kb.access.allow_privileges(namespace),
        Command::PushImage {
            namespace,
            name,
            digest,
        } => fleets::push_image(kb, namespace, name, digest.as_deref()),
        Command::DenyPrivileges { namespace } => {
            namespaces::deny_privileges(&kb.bindings, &kb.applications, &mut kb.access, namespace)
        }
        Command::AcknowledgeLoss => Ok(kb.recovery.acknowledge_loss()),
        Command::NoteFounder { lead } => Ok(kb.access.note_founder(lead)),
        Command::Restrict { namespace } => namespaces::restrict(kb, namespace),
        Command::Unrestrict { namespace } => kb.access.unrestrict(namespace),
        Command::SetGrant {
            namespace,
            grant,
            is_given,
        } => kb.access.set_grant(namespace, *grant, *is_given),
        Command::ChangeSiteSecret {
            namespace,
            name,
            change,
        } => kb
            .access
            .change_site_secret(&kb.meta, (namespace, name), change),
        Command::StateFacts(statement) => cluster::state_facts(kb, statement),
        Command::PlanMoves(plan) => {
            moves::plan_moves(&kb.meta, &mut kb.bindings, &kb.applications, plan)
        }
        Command::DropMoves { slot, .. } => kb.bindings.drop_moves(slot),
        Command::MeasureRoundTrips { pairs } => Ok(cluster::measure_round_trips(kb, pairs)),
        Command::Fleet {
            fleet,
            generation,
            step,
        } => fleets::step(kb, fleet, *generation, step),
        Command::SetValues { cluster, values } => fleets::set_values(kb, cluster, values),
        Command::Restart { service } => restarts::restart(kb, service),
        Command::Scale { service, replicas } => declarations::edit(kb, &service.app(), |kb| {
            replicas::scale(kb, service, *replicas)
        }),
        Command::Autoscale {
            service,
            generation,
            from,
            replicas,
            reason,
        } => replicas::autoscale(kb, service, (*generation, *from), *replicas, *reason),
        Command::Preempt { slot, epoch, by } => preemption::preempt(kb, slot, *epoch, by),
        Command::SetSecret {
            namespace,
            name,
            value,
        } => fleets::set_secret(kb, (namespace, name), value, None),
        Command::ReplaceSecret {
            namespace,
            name,
            value,
        } => fleets::replace_secret(kb, (namespace, name), value),
        Command::StageSecret {
            namespace,
            name,
            value,
            history,
        } => fleets::set_secret(kb, (namespace, name), value, Some(history)),
        Command::NoteFolder {
            application,
            folder,
        } => kb.applications.note_folder(application, folder),
        Command::DeleteSecret { namespace, name } => kb.access.delete_secret(namespace, name),
    }
}

/// Brings a state of feature level `before` to what its present level expects.
fn migrate(kb: &mut KnowledgeBase, before: u32) {
    kb.applications.end_refusals(&kb.meta, before);
    if before < Feature::Base.level() {
        kb.clusters.count_epochs(&kb.meta);
    }
    volumes::record_running_volumes(kb);
    if before < Feature::SafeData.level() && kb.meta.supports(Feature::SafeData) {
        volumes::record_host_paths(kb);
    }
    if before < Feature::Grants.level() && kb.meta.supports(Feature::Grants) {
        let used = Grants::used_in(kb);
        kb.access.adopt_grants(&kb.meta, used);
    }
    if before < Feature::Generations.level() {
        stamps::stamp_volumes(kb);
    }
    if before < Feature::Rollouts.level() {
        updates::try_unfinished_updates(kb);
    }
    if before < Feature::Relearning.level() {
        kb.recovery.revise_all(&kb.meta, &kb.applications);
    }
    if before == 0 && kb.meta.supports(Feature::Relearning) {
        kb.recovery.begin_history(&kb.meta);
    }
}

fn once(kb: &mut KnowledgeBase, once: &Once) -> Outcome {
    let nested = matches!(once.command, Command::Once(_));
    if nested || once.key.is_empty() || once.key.len() > KEY_LIMIT {
        return Err(Refusal::Invalid {
            path: "key".to_owned(),
            problem: format!("is not 1 to {KEY_LIMIT} bytes around one command"),
        });
    }
    if let Some(outcome) = kb.memory.recall(&once.key, once.part, once.body)? {
        return outcome.clone();
    }
    let outcome = apply_one(kb, &once.command);
    kb.memory.keep(&once.key, once.part, once.body, &outcome);
    outcome
}

fn signed(kb: &mut KnowledgeBase, signed: &Signed) -> Outcome {
    let command = &signed.command;
    if matches!(command, Command::Signed(_) | Command::Once(_)) {
        let problem = "holds a command that is signed or keyed itself".to_owned();
        return Err(invalid("signed", problem));
    }
    let outcome = apply_one(kb, command);
    let is_note = matches!(command, Command::Tick);
    if is_note || matches!(&outcome, Ok(applied) if *applied != Applied::Unchanged) {
        kb.access
            .audit(&kb.meta, short(&signed.by), short(&signed.what));
        joins::follow_makers(&mut kb.access, &kb.meta, &signed.by, command);
    }
    outcome
}
