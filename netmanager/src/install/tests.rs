use std::{sync::Arc, time::Duration};

use weft_testkit::wait::retry;

use super::*;
use crate::store::Store;

const LIST: &str =
    r#"{"cniVersion":"1.0.0","name":"b","disableCheck":true,"plugins":[{"type":"bridge","x":1}]}"#;

struct Host {
    dir: tempfile::TempDir,
    install: Install,
}

impl Host {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["bin", "conf"] {
            fs::create_dir(path(name)).unwrap();
        }
        fs::write(path("own"), "new").unwrap();
        fs::write(path("bin/bridge"), "").unwrap();
        let install = Install {
            plugin: path("own"),
            bin: path("bin"),
            conf: Some(path("conf")),
        };
        Self { dir, install }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join("conf").join(name), text).unwrap();
    }

    fn read(&self, name: &str) -> Value {
        let text = fs::read_to_string(self.dir.path().join("conf").join(name)).unwrap();
        serde_json::from_str(&text).unwrap()
    }

    fn start(&self) -> Chainer {
        let store = Arc::new(Store::open(&self.dir.path().join("state")).unwrap());
        Chainer::start(self.install.clone(), "/run/weft/cni.sock".into(), store).unwrap()
    }

    /// Replaces the list as a primary CNI does at its start.
    fn reset(&self) {
        self.write(".new", LIST);
        let conf = self.dir.path().join("conf");
        fs::rename(conf.join(".new"), conf.join("10-b.conflist")).unwrap();
    }

    fn entry(&self) -> Value {
        self.read("10-b.conflist")["plugins"][1].clone()
    }

    fn chain(&self) -> Result<bool, InstallError> {
        self.install.chain(Path::new("/run/weft/cni.sock"), None)
    }
}

#[test]
fn an_entry_written_by_hand_keeps_its_keys_and_gets_the_pods_annotations() {
    let host = Host::new();
    for mut entry in [
        json!({ "type": PLUGIN, "attach": "annotated", "ifname": "mesh0" }),
        json!({ "type": PLUGIN, "attach": "annotated", "capabilities": { "mac": true } }),
    ] {
        let list = json!({ "cniVersions": ["1.1.0"], "plugins": [{ "type": "bridge" }, entry] });
        host.write("10-b.conflist", &list.to_string());
        assert!(host.chain().unwrap());
        assert!(!host.chain().unwrap());
        entry["capabilities"]["io.kubernetes.cri.pod-annotations"] = json!(true);
        assert_eq!(host.entry(), entry);
    }
}

#[test]
fn the_plugin_stands_behind_the_first_list_once_and_is_taken_out_alone() {
    let host = Host::new();
    let error = host.chain().unwrap_err().to_string();
    assert!(error.contains("no *.conflist yet"), "{error}");
    host.write("10-b.conflist", LIST);
    host.write("20-c.conflist", LIST);
    host.write("15-x.conf", "{}");
    host.write(".01-half.conflist", "{");
    assert!(host.chain().unwrap());
    assert!(!host.chain().unwrap());
    let chained = host.read("10-b.conflist");
    assert_eq!(chained["disableCheck"], true);
    assert_eq!(chained["plugins"][1]["type"], PLUGIN);
    assert_eq!(chained["plugins"].as_array().unwrap().len(), 2);
    let untouched: Value = serde_json::from_str(LIST).unwrap();
    assert_eq!(host.read("20-c.conflist"), untouched);
    host.install.copy().unwrap();
    host.install.remove().unwrap();
    host.install.remove().unwrap();
    assert_eq!(host.read("10-b.conflist"), untouched);
}

#[test]
fn an_older_plugin_is_replaced_whole_and_can_be_executed() {
    let host = Host::new();
    let path = host.install.bin.join(PLUGIN);
    fs::write(&path, "old").unwrap();
    // A process that runs the old binary is unaffected.
    let old = fs::File::open(&path).unwrap();
    host.install.copy().unwrap();
    assert_eq!(fs::read_to_string(&path).unwrap(), "new");
    assert_eq!(
        fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o755
    );
    assert_eq!(io::read_to_string(old).unwrap(), "old");
    assert_eq!(fs::read_dir(&host.install.bin).unwrap().count(), 2);
}

#[test]
fn a_file_that_is_no_list_is_left_as_it_is() {
    let host = Host::new();
    for text in ["", "[]", r#"{"plugins":{}}"#] {
        host.write("10-b.conflist", text);
        assert!(
            matches!(host.chain(), Err(InstallError::Form { .. })),
            "{text}"
        );
        let path = host.dir.path().join("conf/10-b.conflist");
        assert_eq!(fs::read_to_string(path).unwrap(), text);
    }
}

#[test]
fn a_list_behind_a_single_plugins_file_is_not_the_runtimes() {
    for first in ["00-multus.conf", "05-x.json"] {
        let host = Host::new();
        host.reset();
        host.write(first, r#"{"type":"bridge"}"#);
        let error = host.chain().unwrap_err().to_string();
        assert!(error.contains(first), "{error}");
        assert_eq!(host.entry(), Value::Null);
    }
}

#[test]
fn the_plugin_is_chained_only_from_the_folder_of_the_other_plugins() {
    let host = Host::new();
    host.reset();
    let bridge = host.install.bin.join("bridge");
    fs::remove_file(&bridge).unwrap();
    let error = host.chain().unwrap_err().to_string();
    for word in ["\"bridge\"", "node.cniBin"] {
        assert!(error.contains(word), "{error}");
    }
    assert_eq!(host.entry(), Value::Null);
    std::os::unix::fs::symlink(host.dir.path().join("only-on-the-host"), bridge).unwrap();
    assert!(host.chain().unwrap());
    assert!(host.install.bin.join(PLUGIN).exists());
}

fn wait_for(condition: impl Fn() -> bool) {
    let attempt = || condition().then_some(()).ok_or("the condition never held");
    retry(Duration::from_secs(60), Duration::from_millis(10), attempt);
}

#[test]
fn the_entry_follows_each_rewrite_and_has_its_namespaces_after_a_reboot() {
    let host = Host::new();
    let chainer = host.start();
    assert!(chainer.error().unwrap().contains("no *.conflist yet"));
    host.reset();
    wait_for(|| chainer.error().is_none());
    assert_eq!(host.entry()["type"], PLUGIN);
    chainer.set_namespaces(["shop".to_owned()].into());
    wait_for(|| host.entry()["namespaces"] == json!(["shop"]));
    host.reset();
    wait_for(|| host.entry()["namespaces"] == json!(["shop"]));
    drop(chainer);

    host.reset();
    drop(host.start());
    assert_eq!(host.entry()["namespaces"], json!(["shop"]));

    Chainer::forget(&Store::open(&host.dir.path().join("state")).unwrap()).unwrap();
    drop(host.start());
    assert_eq!(host.entry()["namespaces"], json!([]));
}

#[test]
fn a_network_plugin_that_reverts_each_write_is_named() {
    let host = Host::new();
    host.reset();
    let chainer = host.start();
    wait_for(|| {
        if host.install.is_chained() {
            host.reset();
        }
        chainer
            .error()
            .is_some_and(|it| it.contains("cni.exclusive=false"))
    });
}

#[test]
fn a_reverted_entry_is_written_rarely_until_it_lasts() {
    let (mut reverts, start) = (chainer::Reverts::default(), std::time::Instant::now());
    let at = |tenths: u64| start + Duration::from_millis(100 * tenths);
    let mut writes = 0;
    for tenths in 0..=607 {
        if reverts.is_due(at(tenths)) {
            reverts.written(at(tenths));
            writes += 1;
        }
    }
    assert_eq!(writes, 10);
    reverts.intact(at(608));
    assert!(reverts.is_fought());
    reverts.intact(at(630));
    assert!(!reverts.is_fought());
}

/// The number of the plugin's entries in each file.
fn entries<const N: usize>(host: &Host, files: [&str; N]) -> [usize; N] {
    files.map(|it| host.read(it).to_string().matches(PLUGIN).count())
}

#[test]
fn multus_calls_the_plugin_once_whichever_has_started_first() {
    let thick = |_| json!({ "type": "multus-shim" });
    let thin = |list| json!({ "type": "multus", "delegates": [list] });
    let thin_list = |list| json!({ "cniVersion": "1.0.0", "plugins": [{ "type": "multus", "delegates": [list] }] });
    let cases = [
        ("00-multus.conf", thick as fn(Value) -> Value, [0, 1]),
        ("00-multus.conf", thin, [1, 1]),
        ("00-multus.conflist", thin_list, [1, 0]),
    ];
    for (file, of_list, wanted) in cases {
        for is_weft_first in [true, false] {
            let (host, files) = (Host::new(), [file, "10-b.conflist"]);
            fs::write(host.install.bin.join("multus"), "").unwrap();
            host.reset();
            assert!(!is_weft_first || host.chain().unwrap());
            host.write(file, &of_list(host.read("10-b.conflist")).to_string());
            host.chain().unwrap();
            assert!(!host.chain().unwrap());
            assert_eq!(entries(&host, files), wanted, "{}", host.read(file));
            host.install.remove().unwrap();
            assert_eq!(entries(&host, files), [0, 0]);
        }
    }
}

#[test]
fn a_list_of_a_version_that_the_plugin_refuses_has_no_entry() {
    for version in [json!("0.2.0"), json!("2.0.0"), Value::Null] {
        let host = Host::new();
        let list =
            json!({ "cniVersion": version, "plugins": [{ "type": "bridge" }, { "type": PLUGIN }] });
        host.write("10-b.conflist", &list.to_string());
        let error = host.chain().unwrap_err().to_string();
        assert!(error.contains(&format!("cniVersion {version}")), "{error}");
        assert_eq!(entries(&host, ["10-b.conflist"]), [0]);
    }
}

#[test]
fn an_install_enables_the_plugin_that_an_uninstall_has_left() {
    let Host { install, dir: _dir } = Host::new();
    let files = || [PLUGIN, DISABLED].map(|it| install.bin.join(it).exists());
    install.remove().unwrap();
    assert_eq!(files(), [true, true]);
    install.copy().unwrap();
    assert_eq!(files(), [true, false]);
}
