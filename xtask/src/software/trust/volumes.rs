//! Volumes within one cluster.

use anyhow::{Result, ensure};

use crate::software::{app::App, stage::Stage};

/// Each start notes whether another copy holds the volume's lock. It has no `writers: one`.
const LOCKING: &str = "
  services:
    - name: db
      command:
        - sh
        - -c
        - exec 9>/mnt/lock; { flock -n 9 && echo alone || echo second; } >>/mnt/starts; exec weft lab hello
      ports: [{ name: http, port: 8080 }]
      volumes: [{ name: data, mountPath: /mnt }]
";

const AS_ROOT: &str = "
  services:
    - name: db
      user: root
      command: [sleep, infinity]
      volumes: [{ name: data, mountPath: /mnt }]
";

const ON_HOST: &str = "
  weights: { cost: 1 }
  services:
    - name: db
      command: [sleep, infinity]
      requests: { cpu: 100m }
      volumes: [{ name: data, mountPath: /mnt, hostPath: HOST_PATH }]
";

pub(super) fn one_copy(stage: Stage<'_>) -> Result<()> {
    let app = App::new(stage.mesh, "one-copy", LOCKING);
    app.apply()?;
    stage.claim(
        "one copy: a restart never has two processes on one volume",
        || {
            app.wait_for(&["restart", &app.service("db")])?
                .succeeded()?;
            let starts = app.shell(&app.slot("db"), "cat /mnt/starts")?;
            ensure!(starts == "alone\nalone", "its starts were {starts:?}");
            Ok(())
        },
    );
    Ok(())
}

pub(super) fn owner(stage: Stage<'_>) -> Result<()> {
    let mut app = App::new(stage.mesh, "owner", AS_ROOT);
    let (slot, write) = (
        app.slot("db"),
        "id -un >>/mnt/logs/users; cat /mnt/logs/users",
    );
    app.apply()?;
    app.shell(&slot, &format!("mkdir /mnt/logs; {write}"))?;
    app.change("user: root", "user: nobody")?;
    stage.claim("owner: a new user writes the files of the old one", || {
        app.apply()?;
        let users = app.shell(&slot, write)?;
        ensure!(users == "root\nnobody", "the file holds {users:?}");
        Ok(())
    });
    Ok(())
}

pub(super) fn host_path(stage: Stage<'_>) -> Result<()> {
    let mut app = App::new(stage.mesh, "host-path", ON_HOST);
    let storage = stage.mesh.dir().join("host-path");
    std::fs::create_dir(&storage)?;
    let storage = storage.display().to_string();
    app.change("HOST_PATH", &storage)?;
    stage.claim(
        "hostPath: without `shared` a move needs --abandon-data",
        || {
            app.apply()?;
            let moved = app.wait_for(&["migrate", &app.slot("db"), "--to", "fog"])?;
            moved.failed()?.says("--abandon-data")
        },
    );
    Ok(())
}
