//! The inputs and results of placement, as leads store them and users see them.

pub(crate) use self::hosts::UNLIMITED;
pub use self::{
    decision::{Decision, Footprint, Gain, Lost, Parts},
    explanation::{
        CONTAINER_DATA, Explanation, Quantity, Rationale, Stay, TippingPoint, Verdict, Wait,
        WaitCause,
    },
    hosts::{GroupRoom, HostGroup, Reservation, Usable, groups},
    inputs::{Grounds, Load, NodeCount, ReportAge, SMALL_MESH, STALE_MS, Scope, Site, UplinkLoad},
    measurements::{
        AppMeasurements, DIRECTIONS, MeasuredLink, MeasuredLoss, MeasuredUplink, Measurements,
        measurement,
    },
    total::Total,
};

mod decision;
mod explanation;
mod hosts;
mod inputs;
mod measurements;
mod total;
