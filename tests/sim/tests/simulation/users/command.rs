//! The changing commands of `weft`, as requests to the API.

use http::Method;
use serde_json::{Value, json};

use super::fleets::FLEET;

/// The options that take a value.
const VALUED: [&str; 15] = [
    "--to",
    "--copy",
    "--to-revision",
    "--name",
    "--cluster",
    "--snapshot",
    "--instances",
    "--namespaces",
    "--region",
    "--tier",
    "--labels",
    "--unset",
    "--value",
    "--label",
    "--unset-value",
];

/// The facts among the options of `weft cluster set`, as the API takes them.
pub(super) fn facts<'a>(options: impl Iterator<Item = (&'a str, &'a str)>) -> Value {
    let facts = options.filter_map(|(option, value)| {
        let items = value.split(',').filter(|it| *it != "''");
        let value = match option {
            "--namespaces" => Value::from_iter(items),
            "--labels" => Value::from_iter(items.filter_map(|it| it.split_once('='))),
            "--region" | "--tier" => value.into(),
            _ => return None,
        };
        Some((&option[2..], value))
    });
    facts.collect()
}

/// `KEY=TEXT` or `KEY-`, as the API takes it.
fn assignment(text: &str) -> Option<Value> {
    Some(match text.split_once('=') {
        Some((key, value)) => json!({ key: value }),
        None => json!({ text.strip_suffix('-')?: null }),
    })
}

#[derive(Clone, Debug)]
pub(super) struct Command {
    pub(super) line: String,
    /// One or two words, such as `volume restore`.
    pub(super) verb: String,
    /// The application, service, slot, node or cluster that it names.
    pub(super) object: String,
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) body: String,
    /// The file of `apply`.
    pub(super) goal: Value,
    options: Vec<(String, String)>,
}

impl Command {
    /// `None` unless the line is a whole command that changes something.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let (head, goal) = line.split_at(line.find('{').unwrap_or(line.len()));
        let (mut all, mut words, mut options) = (
            head.strip_prefix("weft ")?.split_whitespace(),
            Vec::new(),
            Vec::new(),
        );
        while let Some(word) = all.next() {
            match word.starts_with("--") {
                true => options.push((
                    word.to_owned(),
                    if VALUED.contains(&word) {
                        all.next()?
                    } else {
                        ""
                    }
                    .to_owned(),
                )),
                false => words.push(word),
            }
        }
        let goal: Value = serde_json::from_str(goal).unwrap_or_default();
        let object = match words[..] {
            ["apply"] => format!(
                "{}/{}",
                goal["metadata"]["namespace"].as_str()?,
                goal["metadata"]["name"].as_str()?
            ),
            ["lead", "drain"] | ["restore", _] => String::new(),
            ["scale", service, _] => service.to_owned(),
            [_, .., object] => object.to_owned(),
            _ => return None,
        };
        let length =
            if words.len() == 3 && words[0] != "scale" || ["lead", "rollout"].contains(&words[0]) {
                2
            } else {
                1
            };
        let mut command = Self {
            line: line.to_owned(),
            verb: words[..length].join(" "),
            object,
            method: Method::POST,
            path: String::new(),
            body: String::new(),
            goal,
            options,
        };
        let (method, path, body) = command.request(&words)?;
        (command.method, command.path, command.body) = (method, format!("/v1/{path}"), body);
        Some(command)
    }

    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options
            .iter()
            .find(|it| it.0 == name)
            .map(|it| it.1.as_str())
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.option(name).is_some()
    }

    /// The application of a service or a slot.
    pub(super) fn application(&self) -> String {
        Vec::from_iter(self.object.split('/').take(2)).join("/")
    }

    /// A slot as the API writes it.
    pub(super) fn slot(&self) -> Option<String> {
        let (service, number) = self.object.rsplit_once('/')?;
        number
            .parse::<u32>()
            .ok()
            .map(|it| format!("{service}#{it}"))
    }

    fn request(&self, words: &[&str]) -> Option<(Method, String, String)> {
        let (object, abandon) = (&self.object, self.has("--abandon-data"));
        let post = |path: String, body: Value| {
            (
                Method::POST,
                path,
                if body.is_null() {
                    String::new()
                } else {
                    body.to_string()
                },
            )
        };
        let delete = |path| (Method::DELETE, path, String::new());
        let secret = match self.option("--cluster") {
            Some(cluster) => format!("secrets/{object}/clusters/{cluster}"),
            None => format!("secrets/{object}"),
        };
        let revision = self
            .option("--to-revision")
            .and_then(|it| it.parse::<u64>().ok());
        let migration = |mut fields: Value| {
            (fields["slot"], fields["to"]) = (
                self.slot()?.into(),
                self.option("--to").unwrap_or_default().into(),
            );
            Some(post("migrations".to_owned(), fields))
        };
        Some(match self.verb.as_str() {
            "apply" => {
                let mut goal = self.goal.clone();
                (goal["apiVersion"], goal["kind"]) =
                    ("weft.dev/v1alpha1".into(), "MeshApplication".into());
                post(
                    format!("applications?dry_run={}", self.has("--dry-run")),
                    goal,
                )
            }
            "delete" => delete(format!("applications/{object}")),
            "restart" if self.application() == FLEET => post(
                format!("fleets/{FLEET}/rollout"),
                json!({ "action": "restart", "service": object.split('/').nth(2), "now": self.has("--now") }),
            ),
            "restart" => post(format!("services/{object}/restart"), Value::Null),
            "scale" => post(
                format!("services/{object}/scale"),
                json!({ "replicas": words.get(2)?.parse::<u32>().ok()? }),
            ),
            "rollback" if object == FLEET => post(
                format!("fleets/{object}/rollout"),
                json!({ "action": "rollback" }),
            ),
            "rollout pause" | "rollout promote" | "rollout abort" | "rollout prune" => post(
                format!("fleets/{object}/rollout"),
                json!({ "action": words[1] }),
            ),
            "rollout pin" | "rollout release" => post(
                format!("fleets/{}/rollout", words[2]),
                json!({ "action": words[1], "site": object, "revision": revision }),
            ),
            "cluster set" if let Some(key) = self.option("--unset-value") => post(
                format!("clusters/{object}/values"),
                json!({ "values": { key: null } }),
            ),
            "cluster set" if self.has("--value") => post(
                format!("clusters/{object}/values"),
                json!({ "values": assignment(self.option("--value")?)? }),
            ),
            "rollback" => post(
                format!("services/{object}/rollback"),
                json!({ "revision": revision }),
            ),
            "migrate" if self.has("--cancel") => self
                .slot()
                .map(|_| delete(format!("migrations/{object}")))?,
            "migrate" if self.has("--to") => migration(json!({ "abandon_data": abandon }))?,
            "volume restore" => {
                migration(json!({ "snapshot": self.option("--snapshot").unwrap_or("latest") }))?
            }
            "volume use" => migration(json!({ "copy": self.option("--copy")? }))?,
            "volume backup" => post(format!("volumes/{object}/backups"), Value::Null),
            "volume delete" => {
                let query = self
                    .options
                    .iter()
                    .map(|(name, value)| format!("{}={value}", &name[2..]));
                delete(format!(
                    "volumes/{object}?{}",
                    Vec::from_iter(query).join("&")
                ))
            }
            "cluster drain" => post(
                format!("clusters/{object}/drain?abandon_data={abandon}"),
                Value::Null,
            ),
            "cluster set" => {
                let set = facts(self.options.iter().map(|it| (&*it.0, &*it.1)));
                let unset = Vec::from_iter(self.option("--unset"));
                let labels = self.option("--label").map_or(Some(json!({})), assignment)?;
                post(
                    format!("clusters/{object}/facts"),
                    json!({ "set": set, "unset": unset, "labels": labels, "yes": self.has("--yes") }),
                )
            }
            "cluster undrain" => delete(format!("clusters/{object}/drain")),
            "cluster forget" => delete(format!(
                "clusters/{object}?abandon={}",
                self.has("--abandon")
            )),
            "node drain" => post(
                format!("nodes/{object}/drain?abandon_data={abandon}"),
                Value::Null,
            ),
            "node undrain" => delete(format!("nodes/{object}/drain")),
            "node remove" => delete(format!("nodes/{object}?abandon_data={abandon}")),
            // `--value` stands for the standard input. Without it, the session adds one.
            "secret set" => (
                Method::POST,
                secret + if self.has("--now") { "?now=true" } else { "" },
                self.option("--value").unwrap_or_default().to_owned(),
            ),
            // The user adds the digest.
            "image push" => post("images/shop".to_owned(), Value::Null),
            "secret delete" => delete(secret),

            "quota set" => post(
                format!("quotas/{object}"),
                json!({ "instances": self.option("--instances").map_or(Ok(1_000), str::parse::<u64>).ok()? }),
            ),
            "quota delete" => delete(format!("quotas/{object}")),
            "publish allow" => post(format!("publishers/{object}"), Value::Null),
            "publish deny" => delete(format!("publishers/{object}")),
            "privileges allow" => post(format!("privileges/{object}"), Value::Null),
            "privileges deny" => delete(format!("privileges/{object}")),
            "namespace restrict" => post(format!("restrictions/{object}"), Value::Null),
            "namespace unrestrict" => delete(format!("restrictions/{object}")),
            "lead drain" => post("leads/drain".to_owned(), Value::Null),
            "restore" => post("restore".to_owned(), Value::Null),
            _ => return None,
        })
    }
}
