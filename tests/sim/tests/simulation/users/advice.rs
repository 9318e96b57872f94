//! The oracle `advice`: a command that a refusal or `weft diagnose` advises is accepted, and ends that refusal or finding.
//!
//! The step `follow N` follows the last command's refusal, or else the Nth advice of the settled mesh.

use control_api::http::{Diagnosis, Finding};

use super::{
    Checked,
    command::Command,
    secrets::NAMESPACES,
    session::{Exit, Session},
};
use crate::host::cluster_name;

/// A refusal may advise a command that is refused with further advice, this many times.
const MAX_DEPTH: u32 = 3;
/// Marks an advice whose command is one step among others on a host.
const BY_HAND: &str = "restart the agent";
/// The starts of the refusals that come from a goal's own rules of placement, or from a cluster's namespaces.
const RULES: [&str; 6] = [
    ": namespace: ",
    ": latency: ",
    ": cluster: needs",
    ": tier: ",
    ": residency: ",
    ": label",
];
/// The time for which the leads keep a diagnosis, milliseconds.
const CACHED: u64 = 10_000;

/// The whole commands in a text. `object` completes one that names none.
fn commands_in(text: &str, object: Option<&str>) -> Vec<Command> {
    let is_argument = |word: &str| {
        word.starts_with("--")
            || word.contains('/')
            || word.starts_with("cluster") && word != "cluster"
            || NAMESPACES.contains(&word)
            || ["CLUSTER", "COPY"].contains(&word)
    };
    let commands = text.split("weft ").skip(1).filter_map(|rest| {
        // Its values are free text with commas.
        if rest.starts_with("cluster set ") {
            return Command::parse(&format!("weft {}", rest.split(';').next()?));
        }
        let sentence = rest.split([',', ';', ':', ')']).next()?;
        let mut words = sentence.split_whitespace().peekable();
        let first = words.next()?;
        let second = words.next_if(|_| !["migrate", "restart", "rollback"].contains(&first));
        let verb = format!("weft {first} {}", second.unwrap_or_default());
        let arguments = Vec::from_iter(words.take_while(|it| is_argument(it))).join(" ");
        let own =
            object.filter(|it| arguments.is_empty() && first == "cluster" && !it.contains('/'));
        Command::parse(&format!(
            "{} {}",
            verb.trim_end(),
            own.unwrap_or(&arguments)
        ))
        .filter(|it| is_argument(&it.object))
    });
    commands.collect()
}

fn advice_of(finding: &Finding) -> Vec<Command> {
    let text = format!(
        "{}; {}",
        finding.message,
        finding.remedy.as_deref().unwrap_or_default()
    );
    commands_in(&text, finding.object.as_ref().map(|it| it.name.as_str()))
}

impl Session {
    pub(super) fn follow_advice(&mut self, choice: usize) -> Checked {
        if let Some((command, text)) = self.refusal.take() {
            return self.overcome(&command, &text, MAX_DEPTH).map(drop);
        }
        self.settle()?;
        let all = self.diagnose()?;
        let Some((finding, command)) = all.iter().cycle().nth(choice) else {
            return Ok(());
        };
        self.mesh.note(format_args!("  finding: {finding}"));
        if !self.follow(command, finding, MAX_DEPTH)? {
            return Ok(());
        }
        self.settle()?;
        self.mesh.sleep(CACHED)?;
        // It promises only another attempt.
        let may_fail = command.verb == "volume backup";
        match self
            .diagnose()?
            .iter()
            .find(|it| it.0 == *finding && !may_fail)
        {
            Some(_) => Err(format!(
                "advice: {} has not ended the finding: {finding}",
                command.line
            )),
            None => Ok(()),
        }
    }

    fn diagnose(&mut self) -> Checked<Vec<(String, Command)>> {
        let diagnosis = self
            .mesh
            .get::<Diagnosis>("/v1/diagnosis")?
            .expect("every user may read it");
        // An update that was undone quotes its cause at that time.
        let findings = diagnosis
            .findings
            .iter()
            .filter(|it| !it.message.contains("runs its earlier version"));
        let advice = findings.flat_map(|finding| {
            advice_of(finding)
                .into_iter()
                .map(|it| (finding.message.clone(), it))
        });
        Ok(advice.collect())
    }

    /// Follows the first advice in a refusal, and repeats its command. Returns `None` if there is no advice to follow.
    fn overcome(&mut self, refused: &Command, text: &str, depth: u32) -> Checked<Option<Exit>> {
        if let Some(option) = text
            .split_once("add --")
            .and_then(|it| it.1.split_whitespace().next())
        {
            return self
                .run(
                    &Command::parse(&format!("{} --{option}", refused.line))
                        .expect("it was a command"),
                )
                .map(Some);
        }
        let Some(advice) = commands_in(text, None)
            .into_iter()
            .next()
            .filter(|_| depth > 0 && !text.contains(BY_HAND))
        else {
            return Ok(None);
        };
        // The refusal may have been of the moment.
        self.settle()?;
        match self.run(refused)? {
            Exit::Refused(again) if again == text => {}
            other => return Ok(Some(other)),
        }
        if !self.follow(&advice, text, depth - 1)? {
            return Ok(Some(Exit::Incomplete(String::new())));
        }
        self.settle()?;
        match self.run(refused)? {
            Exit::Refused(again) if again == text => Err(format!(
                "advice: {} has not ended the refusal: {text}",
                advice.line
            )),
            other => Ok(Some(other)),
        }
    }

    /// Runs an advised command. Returns false if it has not completed, or no value of its placeholder fits.
    fn follow(&mut self, advice: &Command, source: &str, depth: u32) -> Checked<bool> {
        let values = match (advice.option("--to"), advice.option("--copy")) {
            (Some(name @ "CLUSTER"), _) => Some((
                name,
                Vec::from_iter((0..self.mesh.agents.len()).map(cluster_name)),
            )),
            (_, Some(name @ "COPY")) => Some((
                name,
                self.copies(advice)?
                    .into_iter()
                    .filter_map(|it| it.copy)
                    .collect(),
            )),
            _ => None,
        };
        if let Some((placeholder, values)) = values {
            for value in values {
                match self.run(
                    &Command::parse(&advice.line.replace(placeholder, &value))
                        .expect("it was a command"),
                )? {
                    Exit::Refused(_) => {}
                    exit => return Ok(exit == Exit::Done),
                }
            }
            return Ok(false);
        }
        let mut exit = self.run(advice)?;
        for _ in 0..depth {
            if let Exit::Refused(text) = exit.clone() {
                exit = self.overcome(advice, &text, depth)?.unwrap_or(exit);
            }
        }
        match exit {
            // No other cluster takes the instance, or the goal rules out the one with the copy.
            Exit::Refused(text)
                if text.contains("weft explain") || RULES.iter().any(|it| text.contains(it)) =>
            {
                Ok(false)
            }
            Exit::Refused(text) => Err(format!(
                "advice: {} is refused with \"{text}\", and was advised by: {source}",
                advice.line
            )),
            exit => Ok(exit == Exit::Done),
        }
    }
}

#[test]
fn a_text_yields_its_whole_commands() {
    let lines =
        |text, object| Vec::from_iter(commands_in(text, object).into_iter().map(|it| it.line));
    let text = "see weft get volumes; weft volume restore starts it, and weft migrate a/b/c/0 --to CLUSTER --abandon-data starts it without";
    assert_eq!(
        lines(text, None),
        ["weft migrate a/b/c/0 --to CLUSTER --abandon-data"]
    );
    assert_eq!(
        lines("if it is gone, use weft cluster forget", Some("cluster1")),
        ["weft cluster forget cluster1"]
    );
    assert_eq!(
        lines(
            "state them: weft cluster set cluster1 --namespaces shop,team --region fr",
            None
        ),
        ["weft cluster set cluster1 --namespaces shop,team --region fr"]
    );
}
