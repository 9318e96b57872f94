//! `weft apply` and `delete`: goal files, one by one or by the folder.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use ::http::Method;
use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::Args;
use control_api::http::{ApplyResponse, Changed};
use control_model::{
    goal::{self, size::MAX_FILE_BYTES},
    name::AppName,
};

use crate::{
    applications::{
        fleet,
        import::{ImportArgs, scratch, secrets},
        publish,
        rollout::Wait,
        stop_order, upload,
    },
    client::{ApiRequest, IdempotencyArgs, is_undone},
    show,
    user::Common,
};

/// The extensions of goal files in a folder.
const ENDINGS: [&str; 3] = ["yaml", "yml", "json"];

/// Applies goal files.
#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// A file or a folder of them; `-` is standard input. Nothing is applied unless all files are valid.
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Only show what would happen.
    #[arg(long)]
    dry_run: bool,
    /// Apply a converted file although that replaces an emptyDir, or a part of a volume, by other storage.
    #[arg(long)]
    abandon_data: bool,
    #[command(flatten)]
    import: ImportArgs,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: Common,
}

impl Apply {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let mut files = self.import.read(&self.files, Some(&self.common.leads))?;
        let is_one = files.len() == 1;
        ensure!(
            is_one || self.once.key().is_none(),
            "--idempotency-key covers a single change: apply the files one by one with a key each"
        );
        if !self.abandon_data {
            scratch::check(&self.common.leads, &files)?;
        }
        let uploads = upload::pack(&mut files, !self.dry_run).context("nothing was applied")?;
        let secrets = secrets::plan(&self.common.leads, &files)?;
        if !self.dry_run && (!is_one || !secrets.is_empty() || !uploads.is_empty()) {
            self.check(&files)?;
            for upload in &uploads {
                upload
                    .send(&self.common.leads)
                    .context("nothing was applied")?;
            }
            // Before the goals, which take them over.
            for secret in secrets {
                secret.run(&self.common.leads)?;
            }
        }
        let mut answer: Option<ApplyResponse> = None;
        for (done, file) in files.iter().enumerate() {
            let next = self.apply(file, self.dry_run);
            let next = next.map_err(|error| after(done, files.len(), "applied", error))?;
            match &mut answer {
                None => answer = Some(next),
                Some(answer) => {
                    answer.applications.extend(next.applications);
                    answer.index = answer.index.max(next.index);
                }
            }
        }
        let answer = answer.context("there is no goal file to apply")?;
        warn_of_split_arguments(&files);
        for application in &answer.applications {
            for warning in &application.warnings {
                eprintln!("warning: {}: {warning}", application.name);
            }
        }
        self.common
            .write(&answer, |it| show::applied(it, self.common.output))?;
        if self.dry_run {
            return Ok(());
        }
        let (fleets, plain): (Vec<_>, Vec<_>) =
            (answer.applications.into_iter()).partition(|it| it.fleet.is_some());
        let names: Vec<_> = plain.into_iter().map(|it| it.name).collect();
        self.wait
            .for_applications(&self.common.leads, names.clone())?;
        for it in fleets {
            fleet::wait(
                &self.common.leads,
                &it.name,
                &self.wait,
                fleet::Undoing::Fails,
            )?;
        }
        publish::show_lab_urls(&self.common, &names)
    }

    /// Validates each file with a dry run and reports the errors.
    fn check(&self, files: &[File]) -> anyhow::Result<()> {
        let wrong = files.iter().filter_map(|file| self.apply(file, true).err());
        let wrong: Vec<_> = wrong.map(|error| format!("{error:#}")).collect();
        ensure!(
            wrong.is_empty(),
            "{}\nnothing was applied",
            wrong.join("\n")
        );
        Ok(())
    }

    fn apply(&self, file: &File, dry_run: bool) -> anyhow::Result<ApplyResponse> {
        let mut path = format!("/v1/applications?dry_run={dry_run}");
        if let Some(folder) = &file.source {
            path += "&folder=";
            path.extend(form_urlencoded::byte_serialize(folder.as_bytes()));
        }
        let ask = ApiRequest {
            method: Method::POST,
            content_type: "application/yaml",
            body: Bytes::from(file.text.clone()),
            // The key names the user's request, not the check before it.
            key: self.once.key().filter(|_| dry_run == self.dry_run),
            ..ApiRequest::get(&path)
        };
        let name = &file.name;
        let answer = self.common.leads.ask::<ApplyResponse>(&ask);
        answer.map_err(|error| match is_undone(&error) || dry_run {
            true => error.context(format!("{name} was not applied")),
            false => error.context(format!(
                "{name} may or may not have been applied: check with weft get applications"
            )),
        })
    }
}

/// Parses the files, so call it only after a lead has found them within its limits.
pub(crate) fn warn_of_split_arguments(files: &[File]) {
    for File { name, text, .. } in files {
        for warning in goal::split_arguments(text) {
            eprintln!("warning: {name}: {warning}");
        }
    }
}

/// Adds the progress made so far to an error.
fn after(done: usize, all: usize, what: &str, error: anyhow::Error) -> anyhow::Error {
    match done {
        0 => error,
        done => error.context(format!("{done} of {all} were {what}")),
    }
}

/// A goal file's text, and where it is from.
pub(crate) struct File {
    pub(crate) name: String,
    pub(crate) text: String,
    pub(crate) is_converted: bool,
    /// True if `--fleet` has made a fleet of it.
    pub(crate) is_fleet: bool,
    /// The folder of the files that it was converted from.
    pub(crate) source: Option<String>,
    /// The values that a converted file brings along.
    pub(crate) secrets: Vec<weft_import::Secret>,
    pub(crate) builds: Vec<weft_import::Build>,
    /// The folder against which the paths of its uploads are resolved.
    pub(crate) folder: PathBuf,
}

impl File {
    pub(crate) fn goal(name: String, text: String) -> Self {
        Self {
            name,
            text,
            is_converted: false,
            is_fleet: false,
            source: None,
            secrets: Vec::new(),
            builds: Vec::new(),
            folder: PathBuf::new(),
        }
    }

    fn read(name: String, source: io::Result<impl Read>) -> anyhow::Result<Self> {
        // UTF-16 takes up to two bytes for one of UTF-8, and two for its byte order mark.
        let most = 2 * MAX_FILE_BYTES + 2;
        let mut bytes = Vec::new();
        let read = source.and_then(|it| it.take(most as u64 + 1).read_to_end(&mut bytes));
        read.with_context(|| format!("failed to read {name}"))?;
        let text = (bytes.len() <= most)
            .then(|| goal::decode(&bytes))
            .transpose();
        let text = text.with_context(|| format!("failed to read {name}"))?;
        let text = text.filter(|text| text.len() <= MAX_FILE_BYTES);
        let text = text.with_context(|| {
            format!(
                "{name} is larger than {} MiB: apply its applications as several files, or as a folder of them",
                MAX_FILE_BYTES >> 20
            )
        })?;
        Ok(Self::goal(name, text))
    }
}

/// Reads files, those of folders, and standard input.
pub(crate) fn read(paths: &[PathBuf]) -> anyhow::Result<Vec<File>> {
    let mut files = Vec::new();
    for path in paths {
        let name = path.display();
        if path == Path::new("-") {
            files.push(File::read("standard input".to_owned(), Ok(io::stdin()))?);
            continue;
        }
        let found = match path.is_dir() {
            true => within(path).with_context(|| format!("failed to read {name}"))?,
            false => vec![path.clone()],
        };
        ensure!(
            !found.is_empty(),
            "{name} holds no goal file: their names end in .yaml, .yml or .json"
        );
        for path in found {
            files.push(File::read(
                path.display().to_string(),
                fs::File::open(&path),
            )?);
        }
    }
    Ok(files)
}

/// The goal files in a folder, by their names.
pub(crate) fn within(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(folder)?.map(|entry| entry.map(|it| it.path()));
    let mut paths: Vec<_> = paths.collect::<io::Result<_>>()?;
    paths.retain(|path| {
        let ending = path.extension().and_then(|it| it.to_str());
        path.is_file() && ending.is_some_and(|it| ENDINGS.contains(&it))
    });
    paths.sort();
    Ok(paths)
}

/// Deletes applications.
#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// namespace/application.
    #[arg(
        value_name = "APPLICATION",
        required_unless_present = "files",
        conflicts_with = "ImportArgs"
    )]
    applications: Vec<AppName>,
    /// The applications of a file, or of a folder of them; `-` is standard input.
    #[arg(
        short,
        long = "file",
        value_name = "FILE",
        conflicts_with = "applications"
    )]
    files: Vec<PathBuf>,
    #[command(flatten)]
    import: ImportArgs,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    common: Common,
}

impl Delete {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let mut names = self.applications.clone();
        names.extend(self.import.names(&self.files, &self.common.leads)?);
        ensure!(
            names.len() == 1 || self.once.key().is_none(),
            "--idempotency-key covers a single change: delete the applications one by one with a key each"
        );
        for (done, application) in names.iter().enumerate() {
            let path = format!("/v1/applications/{application}");
            let ask = ApiRequest::delete(&path).keyed(self.once.key());
            let text =
                |_: &Changed| format!("{application} is deleted; its instances drain and stop");
            let stopped =
                stop_order::stop_dependants(&self.common.leads, application, ask.key.as_deref());
            // Giving up here would leave a part of it stopped.
            if let Err(error) = stopped {
                eprintln!("warning: {application} does not stop in order: {error:#}");
            }
            let answer = self.common.answer(&ask, text);
            answer.map_err(|error| after(done, names.len(), "deleted", error))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_decoded_and_an_endless_one_is_refused() {
        let file = File::read("f".to_owned(), Ok(&b"\xff\xfea\0:\0"[..])).unwrap();
        assert_eq!(file.text, "a:");
        let error = File::read("f".to_owned(), Ok(io::repeat(b'#'))).err();
        assert!(error.unwrap().to_string().contains("larger than 2 MiB"));
    }

    #[test]
    fn a_folder_is_its_goal_files_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["b.yaml", "a.yml", "c.json", "notes.md", ".yaml"] {
            fs::write(path(name), name).unwrap();
        }
        fs::create_dir(path("d.yaml")).unwrap();
        let files = read(&[dir.path().to_owned(), path("notes.md")]).unwrap();
        let texts: Vec<_> = files.iter().map(|file| &*file.text).collect();
        assert_eq!(texts, ["a.yml", "b.yaml", "c.json", "notes.md"]);
        let error = read(&[path("d.yaml")]).err().unwrap().to_string();
        assert!(error.contains("holds no goal file"), "{error}");
    }
}
