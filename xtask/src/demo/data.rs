//! A service moves with its volume.

use anyhow::{Result, ensure};

use super::{mesh::Mesh, moves, report::Report};

const SLOT: &str = "default/notes/store#0";
const GOAL: &str = "apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: notes }
spec:
  weights: { cost: 1 }
  services:
    - { name: store, command: [bookinfo, idle], requests: { cpu: 100m }, volumes: [{ name: data, mountPath: /mnt }] }
";

pub(super) fn show(mesh: &Mesh, report: &Report) -> Result<()> {
    report.step("h. a service moves with its data");
    moves::apply(mesh, "notes", GOAL)?;
    mesh.settled(std::time::Duration::from_secs(60))?;
    report.check(
        "a file that it wrote in the cloud is there at the edge",
        || {
            let note = || {
                mesh.attempt(&[
                    "exec",
                    SLOT,
                    "--",
                    "sh",
                    "-c",
                    "echo $WEFT_CLUSTER >>/mnt/note; cat /mnt/note",
                ])?
                .succeeded()
            };
            note()?;
            mesh.attempt(&["migrate", SLOT, "--to", "edge", "--wait", "--timeout=1m"])?
                .succeeded()?;
            let found = note()?.stdout;
            ensure!(found == "cloud\nedge\n", "it holds {found:?}");
            Ok("")
        },
    );
    mesh.cli(&["delete", "default/notes"]).map(drop)
}
