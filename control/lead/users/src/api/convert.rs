//! The route that converts and checks files for deployment. It reads nothing but the request, and changes nothing.

mod upload;

use std::path::Path;

use axum::{
    Json,
    body::Bytes,
    extract::{State, rejection::BytesRejection},
};
use control_api::http::{
    ConversionNote, ConvertRequest, Converted, ConvertedSecret, NoteSeverity, SourceFile,
    SourceFormat,
};
use control_model::goal;
use weft_import::{Format, Input, Note, Options, Refused, Severity};
use weft_lead_access::problem::Refusal;

use self::upload::{Upload, path_of};
use super::{Answer, Users, page::optional_name, plan::MAX_REQUEST_BYTES};

const MAX_NOTES: usize = 500;

/// Converts Compose, Kubernetes or Oakestra files to a goal file, or checks goal files. It changes nothing.
///
/// Mistakes in the files are notes of a successful response.
#[utoipa::path(post, path = "/v1/convert", request_body = ConvertRequest,
    responses((status = 200, body = Converted)))]
pub(super) async fn convert(
    State(users): State<Users>,
    body: Result<Bytes, BytesRejection>,
) -> Answer<Converted> {
    let hint = "convert one application at a time";
    let body = body.map_err(|error| Refusal::bytes(&error, MAX_REQUEST_BYTES, hint))?;
    let job = move |_| {
        let request = serde_json::from_slice(&body);
        converted(&request.map_err(|error| Refusal::field("body", "", error))?)
    };
    users.previews.run(job).await?.map(Json)
}

fn converted(request: &ConvertRequest) -> Result<Converted, Refusal> {
    let upload = Upload::new(&request.files)?;
    let mut options = Options {
        name: optional_name("name", request.name.as_deref())?,
        namespace: optional_name("namespace", request.namespace.as_deref())?,
        allow_losses: request.allow_losses,
        ..Options::default()
    };
    let mut files = Vec::from_iter(request.files.iter().map(|it| (it, Format::of(&it.text))));
    // A browser lists dropped files in any order, and an override must follow the file that it changes.
    files.sort_by_key(|(it, _)| it.name.contains(".override."));
    // Compose sorts first: its services may mount files of any format.
    let mut answer = match files.iter().filter_map(|(_, format)| *format).min() {
        Some(format) => {
            let (sources, others): (Vec<_>, Vec<_>) =
                files.into_iter().partition(|(file, own)| match own {
                    Some(own) => *own == format,
                    None => is_source(file, format),
                });
            options.path = sources.first().map(|(it, _)| path_of(it));
            let inputs = Vec::from_iter(sources.iter().map(|(it, _)| input(it)));
            let mut answer = import(format, &inputs, &options, &upload);
            let unused = others
                .iter()
                .filter(|(it, _)| answer.goal.is_some() && !upload.is_referenced(it));
            let message = "this file is ignored, since it has another format and no file refers to it: deploy it separately";
            answer
                .notes
                .extend(unused.map(|(it, _)| note(NoteSeverity::Warning, &it.name, 0, &[message])));
            answer
        }
        None => check_goals(&request.files, &options),
    };
    answer.notes.sort_by_key(|it| it.severity);
    answer.notes.truncate(MAX_NOTES);
    Ok(answer)
}

/// True if a file that shows no format belongs to the others, as does a manifest with an early syntax error.
fn is_source(file: &SourceFile, format: Format) -> bool {
    let is_document = [".yaml", ".yml", ".json"]
        .iter()
        .any(|it| file.name.ends_with(it));
    is_document
        && !file.text.contains(goal::API_VERSION)
        && (format != Format::Compose || file.name.contains("compose."))
}

fn input(file: &SourceFile) -> Input {
    Input {
        name: file.name.clone(),
        folder: path_of(file)
            .parent()
            .map(Path::to_owned)
            .unwrap_or_default(),
        text: file.text.clone(),
        tier: None,
    }
}

/// `line` is 0 for the whole file.
fn note(severity: NoteSeverity, file: &str, line: u64, parts: &[&str]) -> ConversionNote {
    let parts: Vec<_> = parts.iter().copied().filter(|it| !it.is_empty()).collect();
    ConversionNote {
        severity,
        file: file.to_owned(),
        line: (line > 0).then_some(line),
        message: parts.join(": "),
    }
}

fn import(format: Format, inputs: &[Input], options: &Options, upload: &Upload<'_>) -> Converted {
    let (goal, notes, secrets) = match weft_import::convert(format, inputs, options, upload) {
        Ok(it) => (Some(it.goal), it.notes, it.secrets),
        Err(Refused(notes)) => (None, notes, Vec::new()),
    };
    let names = goal
        .iter()
        .flat_map(|it| goal::names(it).unwrap_or_default());
    let secrets = secrets.into_iter().map(|it| ConvertedSecret {
        namespace: it.application.namespace.to_string(),
        name: it.name.to_string(),
        value_base64: it.value.into(),
    });
    Converted {
        format: match format {
            Format::Compose => SourceFormat::Compose,
            Format::Kubernetes => SourceFormat::Kubernetes,
            Format::Oakestra => SourceFormat::Oakestra,
        },
        applications: names.map(|it| it.to_string()).collect(),
        goal,
        notes: notes.iter().map(import_note).collect(),
        secrets: secrets.collect(),
    }
}

fn import_note(it: &Note) -> ConversionNote {
    let (severity, fate) = match it.severity {
        Severity::Refused => (NoteSeverity::Error, String::new()),
        Severity::Changed | Severity::Dropped => (NoteSeverity::Warning, it.severity.to_string()),
        Severity::Info => (NoteSeverity::Note, String::new()),
    };
    note(severity, &it.file, it.line, &[&fate, &it.field, &it.reason])
}

/// Checks goal files as one, so that they share its limits, and traces each mistake back to its file.
fn check_goals(files: &[SourceFile], options: &Options) -> Converted {
    let (mut text, mut starts, mut lines) = (String::new(), Vec::new(), 0);
    let (mut applications, mut notes) = (Vec::new(), Vec::new());
    for file in files {
        // The parser takes a byte order mark only before a document's `---`.
        let decoded = goal::decode(file.text.as_bytes()).unwrap_or_else(|it| {
            notes.push(note(
                NoteSeverity::Error,
                &file.name,
                it.line,
                &[&it.message],
            ));
            String::new()
        });
        if !starts.is_empty() {
            let separator = if text.ends_with('\n') {
                "---\n"
            } else {
                "\n---\n"
            };
            text += separator;
            lines += separator.matches('\n').count() as u64;
        }
        starts.push((lines, file.name.as_str()));
        text += &decoded;
        lines += decoded.matches('\n').count() as u64;
    }
    let at_line = |severity, line: u64, parts: &[&str]| {
        let found = starts.iter().rfind(|(start, _)| *start < line.max(1));
        let (start, name) = found.copied().unwrap_or_default();
        note(severity, name, line - start, parts)
    };
    match goal::parse(&text) {
        Ok(goals) => applications.extend(goals.iter().map(|it| it.name.to_string())),
        Err(errors) => notes.extend(
            errors
                .0
                .iter()
                .map(|it| at_line(NoteSeverity::Error, it.line, &[&it.path, &it.message])),
        ),
    }
    let goal = notes.is_empty().then_some(text);
    if goal.is_some() && (options.name.is_some() || options.namespace.is_some()) {
        let message = "the given name and namespace do not apply to a goal file: edit its metadata";
        notes.push(at_line(NoteSeverity::Warning, 0, &[message]));
    }
    Converted {
        format: SourceFormat::Goal,
        goal,
        applications,
        notes,
        secrets: Vec::new(),
    }
}
