//! Real nodes, pods, leads and sockets, each test in network namespaces of its own.

mod admission;
mod corners;
mod death;
mod direct;
mod follow;
mod host_network;
mod kernel_wireguard;
mod leads_under_faults;
mod netns;
mod node;
mod observe;
mod operators;
mod path_mtu;
mod planner;
mod stress;
mod traversal;
mod tunnel;
