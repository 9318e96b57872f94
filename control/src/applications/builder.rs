//! The user's own docker, podman or buildah.
//!
//! All data passes through pipes, because a confined program, such as Docker's snap, does not see our temporary files.

use std::{
    io::{self, Write},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, ensure};
use weft_import::Build;
use weft_lead::authority::random;

use super::upload::Archive;

const PROGRAMS: [&str; 3] = ["docker", "podman", "buildah"];

pub(super) struct Builder(&'static str);

impl Builder {
    /// The first that works. A docker without its daemon does not.
    pub(super) fn find() -> Option<Self> {
        PROGRAMS
            .map(Self)
            .into_iter()
            .find(|it| it.output(&["info"]).is_some())
    }

    /// The first that has an image.
    pub(super) fn with_image(name: &str) -> Option<Self> {
        PROGRAMS.map(Self).into_iter().find(|it| {
            it.output(&["inspect", "--type=image", "--", name])
                .is_some()
        })
    }

    /// `None` if the program fails.
    fn output(&self, arguments: &[&str]) -> Option<String> {
        let output = Command::new(self.0).args(arguments).output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        output.status.success().then(|| text.into_owned())
    }

    fn image_id(&self, name: &str) -> Option<String> {
        let ids = self.output(&["images", "--quiet", "--no-trunc", name])?;
        ids.lines().next().map(str::to_owned)
    }

    fn spawn(&self, command: &mut Command) -> anyhow::Result<Child> {
        let child = command.spawn();
        child.with_context(|| format!("failed to start {}", self.0))
    }

    fn wait(&self, mut child: Child) -> anyhow::Result<()> {
        let status = child.wait()?;
        ensure!(
            status.success(),
            "{} failed with {status}: its output is above",
            self.0
        );
        Ok(())
    }

    fn build_command(&self, tag: &str, arguments: &[String]) -> Command {
        let has_values = arguments.iter().any(|it| it.starts_with("--build-arg"));
        let mut command = Command::new(self.0);
        // Variables, unlike options, may go to any of the programs: podman can be installed as `docker`.
        command
            // An attestation has the time of the build, so an unchanged image would restart its service.
            .env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1")
            // OCI's format has no HEALTHCHECK.
            .env("BUILDAH_FORMAT", "docker")
            // The cache gives an unchanged image the same digest. That of buildah 1.28 misses a changed argument in an ENV.
            .env("BUILDAH_LAYERS", (!has_values).to_string())
            .args(["build", "--tag", tag]);
        // A builder of buildx in a container keeps its result unless it is asked. Docker without buildx lacks the option.
        let help = self.output(&["build", "--help"]).unwrap_or_default();
        if help.split_whitespace().any(|it| it == "--load") {
            command.arg("--load");
        }
        command
    }

    pub(super) fn build(&self, build: &Build) -> anyhow::Result<Archive> {
        // The archive contains this name, so it is the same for each build. The receipt names this build alone.
        let tag = format!(
            "localhost/weft/{}/{}:latest",
            build.application, build.service
        );
        let receipt = format!("localhost/weft-build:{:x}", u64::from_le_bytes(random()?));
        let mut command = self.build_command(&tag, &build.arguments);
        command.args(["--tag", &receipt]);
        command.args(build.dockerfile.as_ref().map(|_| "--file=-"));
        eprintln!("building the image of {} with {}", build.service, self.0);
        // Standard output is kept for the result of `weft`.
        command.stdin(Stdio::piped()).stdout(io::stderr());
        let mut child = self.spawn(command.args(&build.arguments))?;
        let text = build.dockerfile.as_deref().unwrap_or_default();
        // A program that ends without reading says why.
        let _ = child
            .stdin
            .take()
            .map(|mut it| it.write_all(text.as_bytes()));
        self.wait(child)?;
        let built = self.image_id(&receipt).with_context(|| {
            format!(
                "{} did not store the image that it built: choose a builder that does, as with BUILDX_BUILDER=default",
                self.0
            )
        })?;
        // This removes only the name.
        self.output(&["rmi", &receipt]);
        let archive = self.save(&tag)?;
        ensure!(
            self.image_id(&tag) == Some(built),
            "another build has replaced {tag} meanwhile: apply again"
        );
        Ok(archive)
    }

    pub(super) fn save(&self, image: &str) -> anyhow::Result<Archive> {
        let mut command = Command::new(self.0);
        match self.0 {
            "buildah" => {
                command.args(["push", "--quiet", "--", image, "docker-archive:/dev/stdout"])
            }
            _ => command.args(["save", "--", image]),
        };
        let mut child = self.spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()))?;
        let archive = Archive::of_image(child.stdout.take().expect("standard output is piped"));
        // Either end of the pipe may have made the other fail.
        match (archive, self.wait(child)) {
            (Err(error), Err(exit)) => Err(error.context(exit)),
            (archive, exit) => exit.and(archive),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use tempfile::TempDir;

    use super::*;

    /// A docker with the traits that `fake-docker.sh` describes.
    fn docker(traits: &[&str]) -> (TempDir, Builder) {
        let dir = tempfile::tempdir().unwrap();
        let (program, script) = (
            dir.path().join("docker"),
            "src/applications/builder/fake-docker.sh",
        );
        // A link, because a file that another thread's child still holds open for writing cannot be run.
        symlink(format!("{}/{script}", env!("CARGO_MANIFEST_DIR")), &program).unwrap();
        for name in traits {
            fs::write(dir.path().join(name), "").unwrap();
        }
        (dir, Builder(program.display().to_string().leak()))
    }

    fn digest(builder: &Builder, dockerfile: &str) -> Result<String, String> {
        let build = Build {
            application: "shop/site".parse().unwrap(),
            service: "web".parse().unwrap(),
            image: String::new(),
            is_named: false,
            arguments: vec![".".to_owned()],
            dockerfile: Some(dockerfile.to_owned()),
        };
        let archive = builder.build(&build).map_err(|it| format!("{it:#}"))?;
        Ok(archive.digest)
    }

    #[test]
    fn the_archive_follows_the_build_with_and_without_buildx() {
        for traits in [&[][..], &["buildx"]] {
            let (dir, builder) = docker(traits);
            let [first, changed, again] = ["a", "b", "a"].map(|it| digest(&builder, it).unwrap());
            assert!(first != changed && first == again);
            assert_eq!(fs::read_dir(dir.path().join("images")).unwrap().count(), 1);
        }
    }

    #[test]
    fn no_image_of_another_build_is_taken() {
        for (fault, reason) in [
            ("stores-nothing", "did not store the image"),
            ("raced", "another build has replaced"),
            ("save-fails", "failed with exit status: 1"),
        ] {
            let (dir, builder) = docker(&[]);
            digest(&builder, "old").unwrap();
            fs::write(dir.path().join(fault), "").unwrap();
            let error = digest(&builder, "new").unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn a_podman_that_is_called_docker_keeps_the_healthcheck() {
        let command = docker(&[]).1.build_command("tag", &[]);
        let format = command.get_envs().find(|it| it.0 == "BUILDAH_FORMAT");
        assert_eq!(format.and_then(|it| it.1), Some("docker".as_ref()));
    }
}
