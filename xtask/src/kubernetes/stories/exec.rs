//! `weft exec` in a pod: its streams, its terminal and its exit code.

use anyhow::{Result, ensure};

use super::{goals, refuses, says};
use crate::kubernetes::testbed::Testbed;

const EXEC: &str = "weft exec shop/callee/one";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("weft exec in a pod");
    let berlin = &bed.berlin;
    let beside_lead = |script: &str| berlin.exec("-n weft-system weft-lead-0", script);
    let prints = |script: &str, wanted: &str| {
        let seen = beside_lead(script)?;
        ensure!(seen.trim() == wanted, "{script} printed {seen:?}");
        Ok("")
    };
    let fields = "terminationGracePeriodSeconds: 1, constraints: { residency: [de] },";
    berlin.apply(&goals::small("shop", "callee", fields))?;
    bed.soon("a command runs in the instance's pod", || {
        says(&beside_lead(&format!("{EXEC} -- hostname"))?, "callee-one-")
    })?;
    bed.check("its errors and its exit code arrive", || {
        let script = format!("{EXEC} -- sh -c 'echo out; echo err >&2; exit 7' 2>&1 >/dev/null");
        prints(&format!("{script}; echo $?"), "err\n7")
    });
    bed.check("8 MB pass through it, and its input ends", || {
        let script = format!("head -c 8000000 /dev/zero | timeout 60 {EXEC} -- cat | wc -c");
        prints(&script, "8000000")
    });
    bed.check("a missing program is named", || {
        let missing = beside_lead(&format!("{EXEC} -- no-such-program"));
        refuses(missing, "no-such-program")
    });
    bed.check("its terminal has the caller's size", || {
        // Each of the two terminals on the way gets the size before its reader starts.
        let seen = bed.shell(&format!(
            r#"export INNER='for i in $(seq 100); do stty size | grep "30 100" && exit; sleep 0.1; done; stty size; exit 1'
            export OUTER='stty rows 30 cols 100; exec {EXEC} -t -- sh -c "$0"'
            SHELL=/bin/sh timeout 60 script -qec 'stty rows 30 cols 100
                kubectl -n weft-system exec -it weft-lead-0 -- sh -c "$OUTER" "$INNER"' /dev/null"#
        ))?;
        says(&seen, "30 100").map(|()| "")
    });
    berlin.kubectl("-n shop delete meshapplication callee --timeout=1m")?;
    Ok(())
}
