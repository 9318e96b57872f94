//! Map capacities, and the errors for exceeding them.

/// Map capacities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// Elements of `BACKENDS`.
    pub backends: u32,
    /// Elements of `SLOTS`.
    pub slots: u32,
    /// Entries of `VIPS`.
    pub vips: u32,
    /// Elements of `VIP_COUNTS`.
    pub counters: u32,
    /// Entries of `CALLERS`.
    pub callers: u32,
    /// Entries of `TARGETS`.
    pub targets: u32,
}

/// A map that is too small for the table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    /// No free backend index.
    #[error(
        "service {service} has backends that exceed the eBPF map's {capacity} entries: raise \
         --backends and start again (dead backends keep their place for 120 s)"
    )]
    Backends {
        service: String,
        /// Elements of `BACKENDS`.
        capacity: u32,
    },
    /// No free run that is long enough.
    #[error(
        "service {service} needs {length} consecutive free slots in the eBPF load-balancing map of {capacity}: raise \
         --slots and start again"
    )]
    Slots {
        service: String,
        /// Length of the run.
        length: u32,
        /// Elements of `SLOTS`.
        capacity: u32,
    },
    /// No room for another endpoint that may call a service.
    #[error(
        "service {service} has callers that exceed the eBPF map's {capacity} entries and are refused: \
         raise --vips and start again"
    )]
    Callers {
        service: String,
        /// Entries of `CALLERS`.
        capacity: u32,
    },
    /// No room for another port that a backend serves in its own way.
    #[error(
        "service {service} has per-backend port mappings that exceed the eBPF map's {capacity} \
         entries: raise --backends and start again"
    )]
    Targets {
        service: String,
        /// Entries of `TARGETS`.
        capacity: u32,
    },
    /// No room for another declared port.
    #[error(
        "service {service} has ports that exceed the eBPF map's {capacity} entries: raise --vips and start again"
    )]
    Vips {
        service: String,
        /// Entries of `VIPS`.
        capacity: u32,
    },
}
