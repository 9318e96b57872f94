//! The user's own docker, podman or buildah.

use std::{
    fs, io,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, ensure};
use weft_import::Build;

use super::upload::{Archive, scratch_dir};

const PROGRAMS: [&str; 3] = ["docker", "podman", "buildah"];

pub(super) struct Builder(&'static str);

impl Builder {
    /// The first that works. A docker without its daemon does not.
    pub(super) fn find() -> Option<Self> {
        PROGRAMS
            .map(Self)
            .into_iter()
            .find(|it| it.succeeds(&["info"]))
    }

    /// The first that has an image.
    pub(super) fn with_image(name: &str) -> Option<Self> {
        PROGRAMS
            .map(Self)
            .into_iter()
            .find(|it| it.succeeds(&["inspect", "--type=image", "--", name]))
    }

    fn succeeds(&self, arguments: &[&str]) -> bool {
        let output = Command::new(self.0).args(arguments).output();
        output.is_ok_and(|it| it.status.success())
    }

    /// Standard output is kept for the result of `weft`.
    fn run(&self, command: &mut Command) -> anyhow::Result<()> {
        let status = command.stdin(Stdio::null()).stdout(io::stderr()).status();
        let status = status.with_context(|| format!("failed to start {}", self.0))?;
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
        command
    }

    pub(super) fn build(&self, build: &Build) -> anyhow::Result<Archive> {
        let tag = format!("localhost/weft/{}/{}", build.application, build.service);
        let (dir, mut command) = (scratch_dir()?, self.build_command(&tag, &build.arguments));
        if let Some(text) = &build.dockerfile {
            let path = dir.path().join("Dockerfile");
            fs::write(&path, text)?;
            command.arg("--file").arg(path);
        }
        eprintln!("building the image of {} with {}", build.service, self.0);
        self.run(command.args(&build.arguments))?;
        self.save(&tag, dir.path())
    }

    /// `dir` is for a temporary file.
    pub(super) fn save(&self, image: &str, dir: &Path) -> anyhow::Result<Archive> {
        let (path, mut command) = (dir.join("image.tar"), Command::new(self.0));
        match self.0 {
            "buildah" => command
                .args(["push", "--quiet", "--", image])
                .arg(format!("docker-archive:{}", path.display())),
            _ => command
                .args(["save", "--output"])
                .arg(&path)
                .args(["--", image]),
        };
        self.run(&mut command)?;
        Archive::of_image(fs::File::open(path)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_podman_that_is_called_docker_keeps_the_healthcheck() {
        let command = Builder("docker").build_command("tag", &[]);
        let format = command.get_envs().find(|it| it.0 == "BUILDAH_FORMAT");
        assert_eq!(format.and_then(|it| it.1), Some("docker".as_ref()));
    }
}
