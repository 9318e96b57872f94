//! The typed result of the judge.

/// Best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Ok,
    /// A change is under way, and needs nobody.
    Progressing,
    Warning,
    Fault,
}

impl Severity {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Progressing => "progressing",
            Self::Warning => "warning",
            Self::Fault => "fault",
        }
    }
}

/// The table in `docs/conditions.md` describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Code {
    Healthy,
    Completed,
    Pending,
    Starting,
    OnTrial,
    Outdated,
    Moving,
    /// A fleet's member whose site is silent.
    Offline,
    NotReady,
    /// Not ready, because its cluster is lost.
    ClusterLost,
    /// Not ready, because its cluster has refused it.
    Refused,
    /// Not ready, because it has stopped.
    Stopped,
    CrashLoop,
    Restarts,
    FailedJob,
    RolledBack,
    Misplaced,
    Unreachable,
    PortClosed,
    Volume,
    WriteDenied,
    Degraded,
    NotMeasured,
}

impl Code {
    /// The code in the API, in events and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Completed => "completed",
            Self::Pending => "pending",
            Self::Starting => "starting",
            Self::OnTrial => "on_trial",
            Self::Outdated => "outdated",
            Self::Moving => "moving",
            Self::Offline => "offline",
            Self::NotReady | Self::ClusterLost | Self::Refused | Self::Stopped => "not_ready",
            Self::CrashLoop => "crash_loop",
            Self::Restarts => "restarts",
            Self::FailedJob => "failed_job",
            Self::RolledBack => "rolled_back",
            Self::Misplaced => "misplaced",
            Self::Unreachable => "unreachable",
            Self::PortClosed => "port_closed",
            Self::Volume => "volume",
            Self::WriteDenied => "write_denied",
            Self::Degraded => "degraded",
            Self::NotMeasured => "not_measured",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restarts {
    pub count: u64,
    pub last_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    pub code: Code,
    pub severity: Severity,
    /// `None` if the log does not have its start, and the leader has yet to note it.
    pub since_ms: Option<u64>,
    /// It may quote a command or the output of a probe; empty if unknown.
    pub cause: String,
    /// Those behind [`Code::CrashLoop`] and [`Code::Restarts`].
    pub restarts: Option<Restarts>,
}

impl Condition {
    pub(super) fn new(code: Code, severity: Severity, since_ms: Option<u64>, cause: &str) -> Self {
        Self {
            code,
            severity,
            since_ms,
            cause: cause.to_owned(),
            restarts: None,
        }
    }

    /// True for a warning or a fault.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        self.severity >= Severity::Warning
    }
}

/// The first of the most severe, so causes must come before their effects.
pub(super) fn worst<T>(all: impl IntoIterator<Item = T>, of: impl Fn(&T) -> Severity) -> Option<T> {
    all.into_iter().min_by_key(|it| std::cmp::Reverse(of(it)))
}
