//! Conversion of other systems' files to a goal file.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Files to convert together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConvertRequest {
    /// At most 256: the files of one format, and those that they refer to, such as `.env`.
    pub files: Vec<SourceFile>,
    /// The name of a converted application; by default the one in its file, or that of the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The namespace of a converted application; by default the one in its file, or `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Converts files even if a loss would stop the application or leave data behind.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_losses: bool,
}

/// A text file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SourceFile {
    /// Its relative path, as the other files refer to it.
    pub name: String,
    /// Its content.
    pub text: String,
}

/// The result of a conversion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Converted {
    /// The detected format.
    pub format: SourceFormat,
    /// A valid goal file; null if a note is an error.
    pub goal: Option<String>,
    /// Its applications, as `namespace/application`.
    pub applications: Vec<String>,
    /// Errors first, then by file and line; at most 500.
    pub notes: Vec<ConversionNote>,
    /// The secrets to set before the goal file is applied.
    pub secrets: Vec<ConvertedSecret>,
}

/// The format of files to deploy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SourceFormat {
    Goal,
    Compose,
    Kubernetes,
    Oakestra,
}

/// A mistake, or a field that is not carried over as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConversionNote {
    /// The consequence.
    pub severity: NoteSeverity,
    /// The file's name.
    pub file: String,
    /// The line, from 1; null for the whole file.
    pub line: Option<u64>,
    /// The field, the problem and a suggested fix.
    pub message: String,
}

/// An error prevents the conversion. A warning is about a field that is changed or dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NoteSeverity {
    Error,
    Warning,
    Note,
}

/// A secret whose value is in the request's files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConvertedSecret {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its value.
    pub value_base64: String,
}
