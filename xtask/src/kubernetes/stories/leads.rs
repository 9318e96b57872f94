//! A lead in each of three clusters, by the commands of docs/kubernetes/leads.md: from a running mesh, through the loss of the
//! founder, to the loss of all. The routers drop UDP, so every call between clusters needs a lead's relay.

use std::{
    cell::RefCell,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use super::{
    load::{Load, NGINX, SITE, once_text},
    pods, refuses, says,
};
use crate::{
    checkout::Checkout,
    demo::{mesh::vip, report::seconds},
    kubernetes::{
        image::{self, WEFT},
        sites::Sites,
    },
    manual::Manual,
    mixed,
};

const OLD_IMAGE: &str = "localhost/weft:base";
const HELM: &str = "-n weft-system --create-namespace --set namespaces={shop}";
const INIT_LOG: &str = "-n weft-system logs -l app.kubernetes.io/name=weft-init --tail=20";
const MAX_GAP_MS: u64 = 5_000;
/// At a lease of 10 s.
const MAX_FAILOVER: Duration = Duration::from_secs(30);

struct Story<'a> {
    sites: &'a Sites,
    manual: RefCell<Manual>,
}

/// With `base`, the mesh starts as an installation of that commit.
pub(in crate::kubernetes) fn show(sites: &Sites, base: Option<&str>) -> Result<()> {
    let story = Story {
        sites,
        manual: Manual::read("docs/kubernetes/leads.md")?.into(),
    };
    story.install(base)?;
    story.spread(base)?;
    story.lose_founder()?;
    story.uninstall()?;
    story.correct_and_roll_back()?;
    story.lose_all()?;
    let manual = story.manual.borrow();
    ensure!(
        manual.left().is_empty(),
        "commands of the manual were not run: {:?}",
        manual.left()
    );
    Ok(())
}

impl Story<'_> {
    fn follow(&self, heading: &str) -> Result<String> {
        let script = self.manual.borrow_mut().take(heading)?;
        script
            .lines()
            .for_each(|line| self.sites.report.say(&format!("$ {line}")));
        self.sites.shell(&script)
    }

    fn up(&self, name: &str) -> Result<()> {
        self.sites.up(name, 0)?;
        Sites::block_udp(name)
    }

    fn url(&self, service: &str) -> Result<String> {
        Ok(format!(
            "http://{}:80",
            vip(&self.sites.listed("get services")?, service, "balanced", 4)?
        ))
    }

    /// Waits until a service answers the pod `client` of a cluster, and returns the options of a load on it.
    fn answers(&self, cluster: &str, service: &str) -> Result<String> {
        let from = self.sites.cluster(cluster)?;
        self.sites
            .soon(&format!("{service} answers in {cluster}"), || {
                once_text(&from, "client", &self.url(service)?)
            })?;
        Ok(format!(
            "--answers text --rate 20 --within 10 '{}'",
            self.url(service)?
        ))
    }

    fn install(&self, base: Option<&str>) -> Result<()> {
        let sites = self.sites;
        sites
            .report
            .step("three leads in berlin, and paris as a member");
        let (mut chart, mut image, mut _checkout) = ("daemonset/chart", WEFT.0, None);
        if let Some(commit) = base {
            image::write_built(
                (OLD_IMAGE, WEFT.1),
                &mixed::older(commit)?,
                &sites.folder.join("base.tar"),
            )?;
            (chart, image) = ("base/daemonset/chart", OLD_IMAGE);
            _checkout = Some(Checkout::make(sites.folder.join("base"), commit)?);
        }
        // The earlier chart shares with every cluster.
        let share = if image == OLD_IMAGE {
            ""
        } else {
            "--share shop"
        };
        ["berlin", "paris", "rome", "lyon"]
            .into_iter()
            .try_for_each(|it| self.up(it))?;
        sites.shell(&format!(
            r#"helm install weft {chart} --kube-context berlin {HELM} --wait \
              --set "cluster=berlin,image={image},leads.addresses={{$BERLIN}},leads.lease=10s"
            kubectl --context berlin -n weft-system exec weft-lead-0 -- weft cluster join-string paris {share} > join
            helm install weft {chart} --kube-context paris {HELM} --wait --set cluster=paris,image={image} --set-file join=join \
              --set facts.cpu_price_ueur_h=90000
            weft kubernetes context --kube-context berlin"#
        ))?;
        sites.soon("both are in the mesh", || {
            sites
                .is_in_mesh("berlin")
                .and_then(|()| sites.is_in_mesh("paris"))
        })?;
        sites.shell("kubectl --context berlin apply -f examples/kubernetes/site.yaml
            kubectl --context berlin -n shop wait --for=condition=Ready --timeout=2m meshapplication/site")?;
        pods::start(&*sites.cluster("paris")?, &[pods::attached("client", "n1")])
    }

    fn spread(&self, base: Option<&str>) -> Result<()> {
        let (sites, report) = (self.sites, &self.sites.report);
        report.step("the leads spread over three clusters, under load");
        let paris = sites.cluster("paris")?;
        let load = Load::start(&paris, "client", "spread", &self.answers("paris", SITE)?)?;
        if base.is_some() {
            let both = "helm upgrade weft daemonset/chart --kube-context berlin -n weft-system --reset-then-reuse-values --wait --set image=$IMAGE";
            sites.shell(&format!("{both}\n{}", both.replace("berlin", "paris")))?;
            sites.shell("kubectl --context berlin -n weft-system rollout status statefulset/weft-lead --timeout=3m")?;
        }
        sites.soon("weft diagnose says that berlin holds a majority", || {
            says(
                &sites.shell("weft diagnose || true")?,
                "cluster berlin holds a majority",
            )
        })?;
        sites.soon(
            "--as-lead is refused while the leads have their pods' addresses",
            || {
                refuses(
                    sites.shell("weft cluster join-string rome --as-lead --kube-context berlin"),
                    "leads.advertise in cluster berlin",
                )
                .map(drop)
            },
        )?;
        self.follow("The first lead")?;
        sites.has_leads(&["weft-lead-0"])?;
        report.check(
            "berlin cannot be rolled back to its pods' addresses",
            || {
                let rolled_back =
                    sites.shell("helm rollback weft --kube-context berlin -n weft-system");
                refuses(rolled_back, "weft-roll-back")
            },
        );
        self.wrong_address()?;
        self.follow("Add a lead")?;
        self.follow("Add a lead")?;
        report.check("three leads vote when Helm returns", || {
            sites
                .has_leads(&["weft-lead-0", "paris", "rome"])
                .map(|()| "")
        });
        sites.soon("rome is in the mesh", || sites.is_in_mesh("rome"))?;
        load.stop()?;
        report.check("no call failed meanwhile", || load.none_failed());
        report.check("weft diagnose no longer names a majority", || {
            let output = sites.shell("weft diagnose")?;
            ensure!(!output.contains("holds a majority"), "{output}");
            Ok("")
        });
        Ok(())
    }

    /// Lyon tries with a port that is not forwarded, and then with the string that it has used.
    fn wrong_address(&self) -> Result<()> {
        let (sites, lyon) = (self.sites, self.sites.cluster("lyon")?);
        let install = format!(
            "helm install weft daemonset/chart --kube-context lyon {HELM} --set cluster=lyon,image=$IMAGE,leads.advertise=${{LYON}}0 --set-file join=lyon"
        );
        let uninstall = "helm uninstall weft --kube-context lyon -n weft-system --wait; kubectl --context lyon delete namespace weft-system";
        sites.shell(&format!(
            "weft cluster join-string lyon --share shop --as-lead --kube-context berlin > lyon\n{install}"
        ))?;
        sites.soon("a lead that cannot be reached is refused", || {
            let log = lyon.kubectl(&format!("{INIT_LOG} --previous"))?;
            says(&log, "lead weft-lead-0 does not reach lead lyon")
        })?;
        sites.shell(uninstall)?;
        sites
            .report
            .check("it leaves neither a lead nor a cluster", || {
                sites.has_leads(&["weft-lead-0"])?;
                ensure!(
                    sites
                        .listed("get clusters")?
                        .iter()
                        .all(|it| it["name"] != "lyon"),
                    "lyon is listed"
                );
                Ok("")
            });
        sites.shell(&install)?;
        sites.soon("a used string is refused", || {
            says(&lyon.kubectl(INIT_LOG)?, "has made a lead already")
        })?;
        sites.shell(uninstall).map(drop)
    }

    /// Lyon, a member, tries a lead with a wrong port, corrects that at once, and goes back.
    fn correct_and_roll_back(&self) -> Result<()> {
        let (sites, lyon) = (self.sites, self.sites.cluster("lyon")?);
        sites
            .report
            .step("a fourth lead is corrected, and rolled back");
        let upgrade = "helm upgrade weft daemonset/chart --kube-context lyon -n weft-system --reset-then-reuse-values";
        sites.shell(&format!(
            "weft cluster join-string lyon --share shop --as-lead --kube-context paris > join
            {upgrade} --set leads.advertise=${{LYON}}0 --set-file join=join"
        ))?;
        sites.soon("it is a learner at the wrong port", || {
            says(&sites.shell("weft lead list")?, ":4430")
        })?;
        sites.shell(&format!(
            "{upgrade} --wait --wait-for-jobs --set leads.advertise=$LYON"
        ))?;
        sites.soon("the first Job has ended", || {
            ensure!(
                lyon.list("pods -n weft-system -l app.kubernetes.io/name=weft-init")?
                    .len()
                    == 1,
                "there are two"
            );
            Ok(())
        })?;
        sites.report.check("the corrected lead votes", || {
            sites
                .has_leads(&["paris", "rome", "madrid", "lyon"])
                .map(|()| "")
        });
        sites.shell("helm rollback weft 1 --kube-context lyon -n weft-system --wait")?;
        sites.report.check("the rollback removes the member", || {
            sites.has_leads(&["paris", "rome", "madrid"]).map(|()| "")
        });
        Ok(())
    }

    fn lose_founder(&self) -> Result<()> {
        let (sites, report) = (self.sites, &self.sites.report);
        report.step("berlin is destroyed, under load");
        sites.shell(
            "kubectl --context rome apply -f examples/kubernetes/nginx.yaml
            kubectl --context rome -n shop annotate service nginx weft.dev/policies=balanced",
        )?;
        let paris = sites.cluster("paris")?;
        let (options, site) = (self.answers("paris", NGINX)?, self.url(SITE)?);
        sites.soon("berlin has the leader and the site", || {
            ensure!(
                sites
                    .listed("get bindings")?
                    .iter()
                    .all(|it| it["cluster"] == "berlin"),
                "the site has moved"
            );
            let leader = sites.leader()?;
            ensure!(
                leader == "weft-lead-0",
                "{leader} leads: {}",
                sites.shell("weft lead drain")?
            );
            Ok(())
        })?;
        let load = Load::start(&paris, "client", "loss", &options)?;
        sites.shell("weft kubernetes context --kube-context paris")?;
        let lost = Instant::now();
        sites.destroy("berlin")?;
        sites.soon("the site answers again", || {
            once_text(&paris, "client", &site)
        })?;
        let took = lost.elapsed();
        report.check("that took at most 30 s", || {
            ensure!(took <= MAX_FAILOVER, "{}", seconds(took));
            Ok(seconds(took))
        });
        report.check("a write succeeds", || {
            sites.shell("weft scale shop/site/web 2").map(|_| "")
        });
        report.check("paris renews its lead's certificates", || {
            says(
                &super::renewal::run_job(&paris, &["--force"])?,
                "renewed Secret weft-leads",
            )
            .map(|()| "")
        });
        sites.shell(&format!("kubectl --context rome -n weft-system exec weft-lead-0 -- weft cluster join-string lyon --share shop > join
            helm install weft daemonset/chart --kube-context lyon {HELM} --wait --set cluster=lyon,image=$IMAGE --set-file join=join"))?;
        sites.soon("a fourth cluster joins", || sites.is_in_mesh("lyon"))?;
        self.up("madrid")?;
        self.follow("Loss of one lead's cluster")?;
        report.check("a replacement restores three leads", || {
            sites.has_leads(&["paris", "rome", "madrid"]).map(|()| "")
        });
        load.stop()?;
        report.check(
            "calls from paris to rome never failed for more than 5 s",
            || {
                let sum = load.sum()?;
                ensure!(sum.gap_ms <= MAX_GAP_MS, "{sum}");
                Ok(format!(
                    "longest gap {} ms; {} answered, {} failed",
                    sum.gap_ms, sum.ok, sum.failed
                ))
            },
        );
        Ok(())
    }

    fn uninstall(&self) -> Result<()> {
        let sites = self.sites;
        sites.report.step("an uninstall keeps the majority");
        let scale = "kubectl --context rome -n weft-system scale statefulset weft-lead --replicas";
        let uninstall = "helm uninstall weft --kube-context madrid -n weft-system --wait";
        sites.shell(&format!("helm get values weft --kube-context madrid -n weft-system -o yaml > madrid.yaml
            {scale} 0; kubectl --context rome -n weft-system wait --for=delete pod/weft-lead-0 --timeout=1m"))?;
        sites
            .report
            .check("it is refused while another lead is down", || {
                refuses(sites.shell(uninstall), "weft-leave")?;
                let log =
                    sites.shell("kubectl --context madrid -n weft-system logs job/weft-leave")?;
                says(&log, "no majority of them is reachable")?;
                sites.is_in_mesh("madrid").map(|()| "")
            });
        sites.shell(&format!("{scale} 1"))?;
        sites.soon("that lead returns", || {
            sites.has_leads(&["paris", "rome", "madrid"])
        })?;
        sites.shell("helm rollback weft 1 --kube-context madrid -n weft-system
            helm upgrade weft daemonset/chart --kube-context madrid -n weft-system --reset-then-reuse-values --wait --wait-for-jobs")?;
        sites.shell(uninstall)?;
        sites.report.check("then it removes the member", || {
            sites.has_leads(&["paris", "rome"]).map(|()| "")
        });
        sites.shell("helm install weft daemonset/chart --kube-context madrid -n weft-system --wait --wait-for-jobs -f madrid.yaml")?;
        sites.report.check("a later install adds it again", || {
            sites.has_leads(&["paris", "rome", "madrid"]).map(|()| "")
        });
        Ok(())
    }

    fn lose_all(&self) -> Result<()> {
        let (sites, lyon) = (self.sites, self.sites.cluster("lyon")?);
        sites.report.step("all leads' clusters are destroyed");
        let site = self.url(SITE)?;
        pods::start(&lyon, &[pods::attached("client", "n1")])?;
        sites.shell("printf hush | weft secret set shop/password")?;
        self.follow("Loss of all leads")?;
        ["paris", "rome", "madrid"]
            .into_iter()
            .try_for_each(|it| sites.destroy(it))?;
        // The new pod knows madrid's address only from its predecessor.
        pods::restart(&lyon, "deployment/weft-agent")?;
        lyon.apply(&pods::web_service("late").to_string())?;
        sites.soon("a new Service says that it waits for a lead", || {
            pods::event(&lyon, "late", "NoLead")
        })?;
        self.up("berlin")?;
        let output = self.follow("Loss of all leads")?;
        sites
            .report
            .check("the backup restores the secrets too", || {
                says(&sites.shell("weft secret list")?, "password")
                    .context(output)
                    .map(|()| "")
            });
        sites.soon("lyon reconnects, and the Service gets its VIP", || {
            says(&lyon.get("service late")?.to_string(), "weft.dev/vip")
        })?;
        sites
            .soon("the site answers at its old VIP", || {
                once_text(&lyon, "client", &site)
            })
            .map(drop)
    }
}
