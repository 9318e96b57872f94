//! Container images as OCI archives, made of programs of this machine: no registry, no container engine.
//!
//! An image has one layer: busybox with all its applets, the programs, and the libraries that they are linked with.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

use super::{cluster::said, programs::busybox};
use crate::{build, debian::output};

/// The chart's image, and its programs.
pub(super) const WEFT: (&str, &[&str]) =
    ("localhost/weft:1", &["weft", "weft-netmanager", "weft-cni"]);

/// Writes an image of programs in the folder `built`, without their symbols: a node holds each several times.
pub(super) fn write_built(
    (name, programs): (&str, &[&str]),
    built: &Path,
    path: &Path,
) -> Result<()> {
    let lean = build::target().join("lean");
    fs::create_dir_all(&lean)?;
    for program in programs {
        output(
            Command::new("strip")
                .arg("-o")
                .args([lean.join(program), built.join(program)]),
        )?;
    }
    let programs: Vec<_> = programs.iter().map(|it| lean.join(it)).collect();
    Image {
        name,
        busybox: &busybox()?,
        programs: &programs,
    }
    .write(path)
}

#[derive(Debug)]
pub(crate) struct Image<'a> {
    /// With a host and a tag: a bare name would be looked for in a public registry.
    pub(crate) name: &'a str,
    /// A static busybox.
    pub(crate) busybox: &'a Path,
    /// Programs; each goes to /bin.
    pub(crate) programs: &'a [PathBuf],
}

impl Image<'_> {
    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        let mut blobs = Blobs::default();
        let layer = blobs.add("layer.v1.tar", self.layer()?)?;
        let config = json!({
            "architecture": architecture(), "os": "linux",
            "config": { "Env": ["PATH=/bin:/usr/bin"], "Cmd": ["/bin/sleep", "2147483647"] },
            "rootfs": { "type": "layers", "diff_ids": [layer["digest"]] },
        });
        let config = blobs.add("config.v1+json", config.to_string().into_bytes())?;
        let manifest = json!({
            "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": config, "layers": [layer],
        });
        let mut manifest = blobs.add("manifest.v1+json", manifest.to_string().into_bytes())?;
        manifest["annotations"] = json!({ "io.containerd.image.name": self.name });
        manifest["platform"] = json!({ "architecture": architecture(), "os": "linux" });
        let file =
            File::create(path).with_context(|| format!("failed to write {}", path.display()))?;
        let mut archive = Builder::new(file);
        let index = json!({ "schemaVersion": 2, "manifests": [manifest] });
        put(
            &mut archive,
            "oci-layout",
            br#"{"imageLayoutVersion":"1.0.0"}"#,
            0o644,
        )?;
        put(
            &mut archive,
            "index.json",
            index.to_string().as_bytes(),
            0o644,
        )?;
        for (digest, content) in &blobs.0 {
            put(
                &mut archive,
                &format!("blobs/sha256/{digest}"),
                content,
                0o644,
            )?;
        }
        archive.into_inner()?.flush()?;
        Ok(())
    }

    fn layer(&self) -> Result<Vec<u8>> {
        let mut layer = Builder::new(Vec::new());
        for folder in [
            "bin", "etc", "proc", "root", "run", "sys", "usr", "usr/bin", "var",
        ] {
            special(&mut layer, folder, EntryType::Directory, None, 0o755)?;
        }
        special(&mut layer, "tmp", EntryType::Directory, None, 0o1777)?;
        let users = b"root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n";
        put(&mut layer, "etc/passwd", users, 0o644)?;
        put(
            &mut layer,
            "etc/group",
            b"root:x:0:\nnogroup:x:65534:\n",
            0o644,
        )?;
        let mut files = BTreeMap::from([("bin/busybox".to_owned(), self.busybox.to_owned())]);
        for program in self.programs {
            let name = program.file_name().context("a program has no name")?;
            // Debian's servers expect a folder for their state.
            special(
                &mut layer,
                &format!("var/lib/{}", name.display()),
                EntryType::Directory,
                None,
                0o755,
            )?;
            files.insert(format!("bin/{}", name.to_string_lossy()), program.clone());
            for library in libraries(program) {
                files.insert(library.trim_start_matches('/').to_owned(), library.into());
            }
        }
        for applet in output(Command::new(self.busybox).arg("--list"))?.lines() {
            let name = format!("bin/{applet}");
            if !files.contains_key(&name) {
                special(
                    &mut layer,
                    &name,
                    EntryType::Symlink,
                    Some("/bin/busybox"),
                    0o777,
                )?;
            }
        }
        for (name, path) in files {
            let content =
                fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
            put(
                &mut layer,
                &name,
                &content,
                fs::metadata(&path)?.permissions().mode() & 0o777,
            )?;
        }
        Ok(layer.into_inner()?)
    }
}

/// An archive's blobs, by SHA-256.
#[derive(Default)]
struct Blobs(BTreeMap<String, Vec<u8>>);

impl Blobs {
    fn add(&mut self, kind: &str, content: Vec<u8>) -> Result<Value> {
        // A crate for it would be built before every command, the demo too.
        let mut digest = said(Command::new("sha256sum"), &content)?;
        digest.truncate(64);
        let descriptor = json!({
            "mediaType": format!("application/vnd.oci.image.{kind}"),
            "digest": format!("sha256:{digest}"), "size": content.len(),
        });
        self.0.insert(digest, content);
        Ok(descriptor)
    }
}

/// The `GOARCH` name.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The libraries that a program is linked with; a static one has none.
fn libraries(program: &Path) -> Vec<String> {
    let listed = Command::new("ldd").arg(program).output();
    let text = listed.map(|listed| listed.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let paths = text.lines().filter_map(|line| {
        let path = line.split_whitespace().find(|word| word.starts_with('/'))?;
        line.contains("(0x").then(|| path.to_owned())
    });
    paths.collect()
}

fn put(archive: &mut Builder<impl Write>, path: &str, content: &[u8], mode: u32) -> Result<()> {
    let mut header = Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(mode);
    archive.append_data(&mut header, path, content)?;
    Ok(())
}

fn special(
    archive: &mut Builder<impl Write>,
    path: &str,
    kind: EntryType,
    target: Option<&str>,
    mode: u32,
) -> Result<()> {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(mode);
    match target {
        Some(target) => archive.append_link(&mut header, path, target)?,
        None => archive.append_data(&mut header, path, &[][..])?,
    }
    Ok(())
}
