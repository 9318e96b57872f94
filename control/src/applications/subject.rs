//! The argument of commands that take a service or a whole application.

use std::{fmt, str::FromStr};

use control_model::name::{AppName, NameError, ServiceName};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Application(AppName),
    Service(ServiceName),
}

impl Subject {
    pub(crate) fn app(&self) -> AppName {
        match self {
            Self::Application(app) => app.clone(),
            Self::Service(service) => service.app(),
        }
    }
}

impl FromStr for Subject {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        match text.matches('/').count() {
            1 => text.parse().map(Self::Application),
            2 => text.parse().map(Self::Service),
            _ => Err(NameError::Form(
                text.to_owned(),
                "namespace/application or namespace/application/service",
            )),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Application(name) => write!(f, "{name}"),
            Self::Service(name) => write!(f, "{name}"),
        }
    }
}
