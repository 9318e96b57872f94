//! A small image of busybox, made for each test.

use std::os::unix::fs::symlink;

use serde_json::{Value, json};
use weft_image::{Settings, Store};
use weft_testkit::image::{Layer, config_of, digest, files};

use super::*;

/// The root of an image, which a test may change before it is packed.
pub(super) struct TestImage {
    dir: tempfile::TempDir,
    /// `config` of the OCI image configuration.
    pub(super) config: Value,
    pub(super) architecture: &'static str,
}

impl TestImage {
    pub(super) fn new() -> Self {
        let image = Self {
            dir: tempfile::tempdir().unwrap(),
            config: json!({"Cmd": ["sleep", "1000"]}),
            architecture: weft_image::host_architecture(),
        };
        let busybox = ok("sh", &["-c", "command -v busybox"]);
        image.file("bin/busybox", "");
        fs::copy(busybox.trim(), image.path("bin/busybox")).unwrap();
        // The static build has no libraries.
        let libraries = Command::new("ldd").arg(busybox.trim()).output().unwrap();
        let libraries = String::from_utf8(libraries.stdout).unwrap();
        for library in libraries
            .split_whitespace()
            .filter(|it| it.starts_with('/'))
        {
            image.file(&library[1..], "");
            fs::copy(library, image.path(&library[1..])).unwrap();
        }
        for applet in ok("busybox", &["--list"])
            .lines()
            .filter(|it| *it != "busybox")
        {
            symlink("busybox", image.path("bin").join(applet)).unwrap();
        }
        image.file(
            "etc/passwd",
            "root:x:0:0::/root:/bin/sh\napp:x:70:71::/srv:/bin/sh\n",
        );
        image.file("etc/group", "root:x:0:\napp:x:71:\nvideo:x:44:app\n");
        image
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join("root").join(path)
    }

    pub(super) fn file(&self, path: &str, content: &str) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Returns its configuration and its one layer.
    pub(super) fn pack(&self) -> [Vec<u8>; 2] {
        let dir = self.dir.path().to_str().unwrap();
        let (root, packed) = (format!("{dir}/root"), format!("{dir}/layer.tar"));
        ok("tar", &["-cf", &packed, "-C", &root, "."]);
        let blob = fs::read(packed).unwrap();
        let diff_id = digest(&blob);
        let layers = [Layer { blob, diff_id }];
        let config = config_of(self.architecture, &self.config, &layers);
        [config, layers[0].blob.clone()]
    }

    /// Loads it as `app:1`, as `weft image load` does.
    pub(super) fn load(&self, site: &Site) {
        let [config, layer] = self.pack();
        let manifest =
            json!([{"Config": "config.json", "RepoTags": ["app:1"], "Layers": ["layer.tar"]}]);
        let archive = files(&[
            ("manifest.json", manifest.to_string().into_bytes()),
            ("config.json", config),
            ("layer.tar", layer),
        ]);
        let archive = archive.into_inner().unwrap();
        let store = Store::open(&site.path("state/instances/images")).unwrap();
        store.load(&archive[..], None, &settings()).unwrap();
    }
}

/// Settings under which a nearly full disk of the test's machine changes nothing.
pub(super) fn settings() -> Settings {
    let settings = json!({"gc_high_percent": 100, "gc_low_percent": 99, "reserve_percent": 0});
    serde_json::from_value(settings).unwrap()
}

/// An order for the image's own command, without ports.
pub(super) fn of_image(image: &str) -> Run {
    Run {
        image: Some(image.to_owned()),
        command: Vec::new(),
        ports: Vec::new(),
        ..shell("")
    }
}

/// An order for a script in `app:1`.
pub(super) fn in_image(script: &str) -> Run {
    let mut run = of_image("app:1");
    run.command = shell(script).command;
    run.runtime.in_image = true;
    run
}

/// Runs a script inside an instance; returns its output and errors.
pub(super) fn exec(driver: &LocalDriver, id: &InstanceId, script: &str) -> String {
    let query = ExecQuery {
        command: shell(&format!("exec 2>&1; {script}")).command,
        ..ExecQuery::default()
    };
    let (frames, ended) = call(&[], |ends| driver.inside().unwrap().exec(id, query, ends));
    ended.unwrap();
    match &frames[..] {
        [Frame::Taken] => String::new(),
        [Frame::Taken, Frame::Output(text)] => String::from_utf8_lossy(text).into_owned(),
        _ => panic!("{frames:?}"),
    }
}

/// Runs an instance until it serves; fails at once with the reason if it is refused.
pub(super) fn serve(driver: &LocalDriver, id: &InstanceId, run: &Run) -> Status {
    driver.run(id, "edge-1", run);
    wait_for_status(driver, id, |status| {
        assert_ne!(status.state, State::Refused, "{}", status.reason);
        status.state == State::Serving
    })
}

pub(super) fn refusal(driver: &LocalDriver, id: &InstanceId, run: &Run) -> String {
    driver.run(id, "edge-1", run);
    wait_for_state(driver, id, State::Refused).reason
}

pub(super) fn remove(driver: &LocalDriver, id: &InstanceId) {
    driver.stop(id, Duration::ZERO);
    wait_for_state(driver, id, State::Gone);
}
