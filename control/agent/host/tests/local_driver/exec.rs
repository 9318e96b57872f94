//! The user and environment of commands run inside an instance.

use control_model::{
    goal::runtime::{ProbeCheck, SecretUse},
    name::Name,
    secret::Value,
};

use super::{health::probe, sandbox::lease, *};

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_command_runs_as_the_instances_user_whose_secrets_are_files_in_memory_and_variables() {
    let site = Site::new();
    let driver = site.open();
    lease(&site);
    let inside = driver.inside().unwrap();
    let name: Name = "password".parse().unwrap();
    let file = "/run/secrets/password";
    let script = format!(
        "id -un; hostname; cat {file}; echo; echo $PASSWORD; stat -c '%a %U' {file}; stat -f -c %T {file}; \
         echo said >/dev/stdout; stty size 2>/dev/null"
    );
    for (epoch, writers) in [(1, Writers::Many), (2, Writers::One)] {
        let mut run = shell("exec sleep 1000");
        run.ports.clear();
        run.writers = writers;
        run.runtime.user = Some("nobody".to_owned());
        run.runtime.secrets = vec![SecretUse {
            revision: None,
            mode: None,
            name: name.clone(),
            env: Some("PASSWORD".to_owned()),
            path: Some(file.to_owned()),
        }];
        run.secrets = BTreeMap::from([(name.clone(), Value::new(b"swordfish"))]);
        bring_up(&driver, &id(epoch), &run);
        for (terminal, size) in [(None, None), (Some((24, 80)), Some("24 80"))] {
            let query = ExecQuery {
                command: ["sh", "-c", &script].map(str::to_owned).to_vec(),
                terminal,
                ..ExecQuery::default()
            };
            let (frames, _) = call(&[], |ends| inside.exec(&id(epoch), query, ends));
            let [Frame::Taken, Frame::Output(text)] = &frames[..] else {
                panic!("{frames:?}");
            };
            let text = String::from_utf8_lossy(text);
            let want = [
                "nobody",
                "reviews-0",
                "swordfish",
                "swordfish",
                "400 nobody",
                "tmpfs",
                "said",
            ];
            let want: Vec<_> = want.into_iter().chain(size).collect();
            assert_eq!(text.lines().collect::<Vec<_>>(), want, "{terminal:?}");
        }
        stop_and_wait(&driver, &id(epoch));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn probes_and_commands_start_with_the_cgroups_groups_and_oom_score_of_their_instance() {
    // A service manager may set this for the agent.
    fs::write("/proc/self/oom_score_adj", "100").unwrap();
    let site = Site::new();
    let driver = site.open();
    lease(&site);
    let inside = driver.inside().unwrap();
    // The shell forks at once, and a child never follows its parent into a cgroup.
    let show =
        "{ cat /proc/self/cgroup /proc/self/oom_score_adj; grep ^Groups /proc/self/status; }";
    let words = |script: &str| ["sh", "-c", script].map(str::to_owned).to_vec();
    for (epoch, writers) in [(1, Writers::Many), (2, Writers::One)] {
        let mut run = shell(&format!(
            "{show} >/tmp/new; mv /tmp/new /tmp/main; exec sleep 1000"
        ));
        run.ports.clear();
        run.writers = writers;
        run.runtime.user = Some("nobody".to_owned());
        let command = words(&format!("{show} >/tmp/probe; test -e /tmp/main"));
        run.runtime.readiness = probe(ProbeCheck::Exec { command }, 30);
        run.runtime.readiness.as_mut().unwrap().period_s = 1000;
        bring_up(&driver, &id(epoch), &run);
        let exec = |script: &str| {
            let query = ExecQuery {
                command: words(script),
                ..ExecQuery::default()
            };
            call(&[], |ends| inside.exec(&id(epoch), query, ends))
        };
        let main = exec("cat /tmp/main");
        assert_eq!(main.1, Ok(0));
        assert_eq!(exec("cat /tmp/probe"), main, "the probe");
        assert_eq!(exec(show), main, "the command");
        stop_and_wait(&driver, &id(epoch));
    }
}
