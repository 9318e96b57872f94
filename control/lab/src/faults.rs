//! Breaks and mends a running lab's network.

use std::collections::BTreeSet;

use control_model::goal::Latency;

use crate::{
    error::LabError,
    firewall,
    folder::{Cut, Lab, Traffic},
    machines,
    spec::{GENERATIONS, Layout, Line, LineChange, Network, Site, Spec},
    tool::Tool,
};

/// The named sites, if they exist and differ.
fn chosen(spec: &Spec, names: &[String]) -> Result<BTreeSet<String>, LabError> {
    let mut sites = BTreeSet::new();
    for name in names {
        if !sites.insert(spec.site(name)?.name.clone()) {
            return Err(LabError::SameSite { name: name.clone() });
        }
    }
    Ok(sites)
}

/// Adds a cut, in place of an earlier one of the same sites. Returns all cuts.
pub(crate) fn cut(lab: &Lab, names: &[String], traffic: Traffic) -> Result<Vec<Cut>, LabError> {
    change_cuts(lab, names, |cuts, sites| {
        cuts.retain(|cut| cut.sites != sites);
        cuts.push(Cut { sites, traffic });
    })
}

/// Removes the cuts that name all of these sites. Returns the remaining ones.
pub(crate) fn heal(lab: &Lab, names: &[String]) -> Result<Vec<Cut>, LabError> {
    change_cuts(lab, names, |cuts, sites| {
        cuts.retain(|cut| !sites.is_subset(&cut.sites));
    })
}

fn change_cuts(
    lab: &Lab,
    names: &[String],
    change: impl FnOnce(&mut Vec<Cut>, BTreeSet<String>),
) -> Result<Vec<Cut>, LabError> {
    lab.update(|manifest| {
        change(&mut manifest.cuts, chosen(&manifest.spec, names)?);
        let chain = firewall::cuts(&manifest.spec, &manifest.cuts)?;
        firewall::apply(&lab.netns("wan"), &chain)?;
        Ok(manifest.cuts.clone())
    })
}

/// Changes the site's line, and returns it. The WAN's forwarder follows the manifest.
pub(crate) fn change_line(lab: &Lab, name: &str, change: &LineChange) -> Result<Line, LabError> {
    lab.update(|manifest| {
        let index = usize::from(manifest.spec.site(name)?.number) - 1;
        let line = &mut manifest.spec.sites[index].line;
        *line = change.applied_to(*line);
        Ok(*line)
    })
}

pub(crate) fn change_delay(
    lab: &Lab,
    sites: &[String; 2],
    one_way: Latency,
) -> Result<(), LabError> {
    lab.update(|manifest| {
        chosen(&manifest.spec, sites)?;
        manifest
            .spec
            .set_delay_between(&sites[0], &sites[1], one_way);
        Ok(())
    })
}

/// Empties the connection table of the site's router.
pub(crate) fn flush(lab: &Lab, name: &str) -> Result<(), LabError> {
    let spec = lab.manifest()?.spec;
    let site = spec.site(name)?;
    if site.network == Network::Public {
        return Err(LabError::NothingToFlush { name: name.into() });
    }
    forget_connections(lab, site)
}

fn forget_connections(lab: &Lab, site: &Site) -> Result<(), LabError> {
    Tool::CONNTRACK.run_in(&lab.netns(&site.router_name()), &["-F"], "")
}

/// Moves the site to its next generation of public addresses, and returns it.
pub(crate) fn renumber(lab: &Lab, name: &str) -> Result<Site, LabError> {
    lab.update(|manifest| {
        let spec = &mut manifest.spec;
        let old = spec.site(name)?.clone();
        if spec.layout == Layout::Flat {
            return Err(LabError::FixedAddresses);
        }
        let has_mappings = old.network.translates();
        if has_mappings {
            Tool::CONNTRACK.check()?;
        }
        let new = Site {
            generation: (old.generation + 1) % GENERATIONS,
            ..old.clone()
        };
        machines::renumber(lab, spec, &old, &new)?;
        if has_mappings {
            forget_connections(lab, &new)?;
        }
        spec.sites[usize::from(new.number) - 1] = new.clone();
        Ok(new)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_needs_different_sites_that_exist() {
        for (names, message) in [
            (
                ["edge", "moon"],
                "there is no site \"moon\": there are cloud, fog, edge in this lab",
            ),
            (["edge", "edge"], "site edge is named twice"),
        ] {
            let error = chosen(&Spec::default(), &names.map(str::to_owned)).unwrap_err();
            assert!(error.to_string().starts_with(message), "{error}");
        }
    }
}
