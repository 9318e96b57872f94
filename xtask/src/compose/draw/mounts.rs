//! A service's volumes, bind mounts, tmpfs, secrets and configs, and the files that they need.

use serde_json::{Value, json};

use super::Draft;
use crate::compose::case::{Entry, Storage};

/// The files that a user may edit.
pub(super) const EDITED: [&str; 5] = [
    "site/page.txt",
    "settings.ini",
    "app.env",
    "token.txt",
    "app.conf",
];

impl Draft<'_> {
    pub(super) fn mounts(&mut self) {
        self.place("/scratch", Storage::Layer);
        self.place("/dev/shm", Storage::Memory);
        if self.service.fields["image"] == "app" {
            self.place("/state", Storage::Anonymous);
        }
        let kinds = [
            (45, Self::named_volume as fn(&mut Self)),
            (15, Self::anonymous_volume),
            (30, Self::folder),
            (25, Self::single_file),
            (10, Self::missing_folder),
            (10, Self::host_folder),
            (18, Self::tmpfs),
            (15, Self::secret),
            (15, Self::config),
        ];
        for (percent, draw) in kinds {
            if self.dice.percent(percent) {
                draw(self);
            }
        }
        if self.service.ends.is_some() {
            self.service.fields["environment"]["WRITES"] = json!(self.service.paths());
        }
    }

    fn named_volume(&mut self) {
        if self.project.top["volumes"].get("data").is_none() {
            let names = [&self.project.name, &format!("p{}", self.seed)];
            let names = names.map(|it| json!({ "name": format!("{it}-kept") }));
            self.project.top["volumes"]["data"] = self.dice.maybe(25, &names).unwrap_or(json!({}));
        }
        let target = self.dice.choose(&["/data", "/data", "/seeded"]);
        if self.dice.percent(10) {
            let options = json!({ "nocopy": true });
            let mount =
                json!({ "type": "volume", "source": "data", "target": target, "volume": options });
            self.append("volumes", mount);
            return self.place(target, Storage::Named);
        }
        self.mount("data", target, Storage::Named);
    }

    fn anonymous_volume(&mut self) {
        let target = self.dice.choose(&["/cache", "/seeded"]);
        if self.is_free(target) {
            self.append("volumes", json!(target));
            self.place(target, Storage::Anonymous);
        }
    }

    fn folder(&mut self) {
        if !self.project.files.contains_key("site") {
            let (mode, owner) = (self.dice).choose(&[(0o755, 0), (0o755, 1000), (0o777, 0)]);
            self.file("site", (mode, owner), None);
            self.file("site/page.txt", (0o644, owner), Some("page\n"));
            for (path, mode, content) in [
                ("site/notes.txt", mode & 0o666, Some("notes\n")),
                ("site/run.sh", 0o755, Some("true\n")),
                ("site/logo.bin", 0o644, Some("\0\u{1}\u{2}")),
                ("site/empty", 0o750, None),
            ] {
                if self.dice.percent(40) {
                    self.file(path, (mode, owner), content);
                }
            }
        }
        self.mount("./site", "/site", Storage::Bind("site".to_owned()));
    }

    fn single_file(&mut self) {
        let modes = [(0o644, 0), (0o666, 0), (0o644, 1000), (0o600, 1000)];
        let (mode, content) = (
            self.dice.choose(&modes),
            self.dice.choose(&["a=1\n", "b\n", ""]),
        );
        self.file("settings.ini", mode, Some(content));
        let storage = Storage::Bind("settings.ini".to_owned());
        self.mount("./settings.ini", "/etc/settings.ini", storage);
    }

    fn missing_folder(&mut self) {
        self.mount("./new", "/new", Storage::Bind("new".to_owned()));
    }

    fn host_folder(&mut self) {
        self.mount("${HOST}/media", "/media", Storage::Host);
    }

    fn tmpfs(&mut self) {
        let target = self.dice.choose(&["/tmp", "/fast", "/seeded"]);
        if !self.is_free(target) {
            return;
        }
        let options = ["", "", ":size=8m", ":mode=770,uid=1000", ":exec,mode=1777"];
        match self.dice.maybe(75, &options) {
            Some(options) => self.set("tmpfs", json!([format!("{target}{options}")])),
            None => {
                let size = json!({ "size": 4_194_304 });
                let mount = json!({ "type": "tmpfs", "target": target, "tmpfs": size });
                self.append("volumes", mount);
            }
        }
        self.place(target, Storage::Memory);
    }

    fn secret(&mut self) {
        // Compose copies the other kinds into the container, and fails if that is read-only.
        let (name, source, file) = match self.service.has("read_only") || self.dice.percent(70) {
            true => ("token", json!({ "file": "./token.txt" }), Some("token.txt")),
            false => ("key", json!({ "environment": "FROM_SHELL" }), None),
        };
        self.project.top["secrets"][name] = source;
        let target = self.refer("secrets", name, format!("/run/secrets/{name}"), file);
        self.place(&target, Storage::Secret(file.map(str::to_owned)));
    }

    fn config(&mut self) {
        let (name, source, file) = match self.service.has("read_only") || self.dice.percent(60) {
            true => ("conf", json!({ "file": "./app.conf" }), Some("app.conf")),
            false => ("inline", json!({ "content": "${FROM_FILE}\n" }), None),
        };
        self.project.top["configs"][name] = source;
        let target = self.refer("configs", name, format!("/{name}"), file);
        self.place(&target, Storage::Config(file.map(str::to_owned)));
    }

    /// Gives the service a secret or a config, and returns its path.
    fn refer(&mut self, field: &str, name: &str, default: String, file: Option<&str>) -> String {
        if let Some(file) = file {
            self.file(file, (0o644, 0), Some(&format!("{name}\n")));
        }
        if self.dice.percent(60) {
            self.append(field, json!(name));
            return default;
        }
        let target = format!("/etc/app/{name}");
        self.append(field, json!({ "source": name, "target": target }));
        target
    }

    /// Mounts in the short or the long syntax, read-only or not.
    fn mount(&mut self, source: &str, target: &str, storage: Storage) {
        let is_read_only = self.dice.percent(35);
        let kind = match storage {
            Storage::Named => "volume",
            _ => "bind",
        };
        let mount = match (self.dice.percent(20), is_read_only) {
            (true, _) => {
                json!({ "type": kind, "source": source, "target": target, "read_only": is_read_only })
            }
            (false, true) => Value::from(format!("{source}:{target}:ro")),
            (false, false) => Value::from(format!("{source}:{target}")),
        };
        self.append("volumes", mount);
        self.place(target, storage);
    }

    fn is_free(&self, target: &str) -> bool {
        !self.service.places.contains_key(target)
    }

    fn place(&mut self, path: &str, storage: Storage) {
        self.service.places.insert(path.to_owned(), storage);
    }

    /// Adds a file or a folder to the project, unless it has one there.
    pub(super) fn file(&mut self, path: &str, (mode, owner): (u32, u32), content: Option<&str>) {
        let entry = Entry {
            mode,
            owner,
            content: content.map(str::to_owned),
        };
        self.project.files.entry(path.to_owned()).or_insert(entry);
    }
}
