//! The one list of the control API's routes. The router, the access checks and the OpenAPI document derive from it.
//!
//! A new route is a handler with `#[utoipa::path]` and a line in [`all`]. The handler declares its method, path, result
//! and the errors of its own; [`description`] adds those that routes share.

use axum::{Router, extract::DefaultBodyLimit, middleware::from_fn_with_state};
use utoipa_axum::{
    router::{OpenApiRouter, UtoipaMethodRouter, UtoipaMethodRouterExt},
    routes,
};
use weft_lead_access::{
    caller::guard,
    limits::BACKUP,
    roles::Permission::{
        self, Administration, Deploying, DeployingByBody, Operating, Reading, ReadingCluster,
    },
};

use super::{
    Users, application_status, applications, backup, calls, clusters, conditions, convert,
    description, diagnosis, events, explain, history, leads, lists, measured, migrations,
    node_usage, nodes, overview, partitions, plan, quotas, report, rights, rollouts, scope,
    secrets, security, uploads, volumes, watch,
};

#[rustfmt::skip]
pub(super) fn all() -> Vec<(Permission, UtoipaMethodRouter<Users>)> {
    vec![
        (Reading, routes!(lists::applications)),
        (DeployingByBody, routes!(applications::apply)),
        (Deploying, routes!(applications::remove)),
        (Deploying, routes!(applications::stored)),
        (Reading, routes!(application_status::application_status)),
        (DeployingByBody, routes!(convert::convert).layer(DefaultBodyLimit::max(plan::MAX_REQUEST_BYTES))),
        (Reading, routes!(overview::overview)),
        (Reading, routes!(diagnosis::diagnosis)),
        (Reading, routes!(conditions::conditions)),
        (Reading, routes!(conditions::problems)),
        (Reading, routes!(events::events)),
        (ReadingCluster, routes!(node_usage::node_usage)),
        (Reading, routes!(measured::call_series)),
        (ReadingCluster, routes!(scope::whoami)),
        (Reading, routes!(lists::services)),
        (ReadingCluster, routes!(lists::bindings)),
        (ReadingCluster, routes!(lists::nodes)),
        (Reading, routes!(lists::status)),
        (ReadingCluster, routes!(clusters::list_all)),
        (Administration, routes!(clusters::forget)),
        (Administration, routes!(clusters::state_facts)),
        (Operating, routes!(clusters::drain)),
        (Operating, routes!(clusters::undrain)),
        (Administration, routes!(clusters::invite)),
        (Administration, routes!(clusters::withdraw)),
        (Administration, routes!(super::join_strings::list_all)),
        (Administration, routes!(super::join_strings::create)),
        (Administration, routes!(super::join_strings::revoke)),
        (Administration, routes!(clusters::leave)),
        (ReadingCluster, routes!(nodes::progress)),
        (Operating, routes!(nodes::drain)),
        (Operating, routes!(nodes::undrain)),
        (Operating, routes!(nodes::remove)),
        (ReadingCluster, routes!(super::node_invitations::agent)),
        (Operating, routes!(super::node_invitations::invite)),
        (Operating, routes!(super::node_invitations::withdraw)),
        (Reading, routes!(migrations::migrations)),
        (DeployingByBody, routes!(migrations::migrate)),
        (Deploying, routes!(migrations::cancel)),
        (Reading, routes!(watch::watch)),
        (Reading, routes!(explain::explain)),
        (Reading, routes!(explain::application)),
        (Reading, routes!(plan::plan).layer(DefaultBodyLimit::max(plan::MAX_REQUEST_BYTES))),
        (Reading, routes!(migrations::moves)),
        (Reading, routes!(partitions::partitions)),
        (Reading, routes!(measured::links)),
        (Reading, routes!(measured::loads)),
        (Reading, routes!(measured::losses)),
        (Reading, routes!(measured::drops)),
        (ReadingCluster, routes!(report::report)),
        (Reading, routes!(super::fleets::list_all)),
        (Reading, routes!(super::fleets::show)),
        (Deploying, routes!(super::fleets::steer)),
        (Administration, routes!(super::fleets::set_values)),
        (Reading, routes!(rollouts::show)),
        (Deploying, routes!(rollouts::restart)),
        (Deploying, routes!(rollouts::scale)),
        (Reading, routes!(history::show)),
        (Reading, routes!(history::scalings)),
        (Deploying, routes!(history::roll_back)),
        (ReadingCluster, routes!(volumes::list_all)),
        (Deploying, routes!(volumes::remove)),
        (Reading, routes!(volumes::backups)),
        (Deploying, routes!(volumes::back_up)),
        (Deploying, routes!(uploads::upload)),
        (Deploying, routes!(uploads::push_image)),
        (Reading, routes!(calls::instances)),
        (Reading, routes!(calls::logs)),
        (Deploying, routes!(calls::exec)),
        (Deploying, routes!(calls::port_forward::port_forward)),
        (ReadingCluster, routes!(leads::list)),
        (Administration, routes!(leads::add)),
        (Administration, routes!(leads::remove)),
        (Administration, routes!(leads::drain)),
        (Administration, routes!(leads::drain_any)),
        (Administration, routes!(backup::backup)),
        (Administration, routes!(backup::restore).layer(DefaultBodyLimit::max(BACKUP))),
        (Administration, routes!(super::lost_history::acknowledge_loss)),
        (Administration, routes!(security::tokens)),
        (Administration, routes!(security::create_token)),
        (Administration, routes!(security::revoke_token)),
        (Administration, routes!(security::revocations)),
        (Administration, routes!(security::revoke)),
        (Administration, routes!(security::audit)),
        (Reading, routes!(quotas::list_all)),
        (Administration, routes!(quotas::set)),
        (Administration, routes!(quotas::remove)),
        (Reading, routes!(rights::publishers)),
        (Administration, routes!(rights::allow_publishing)),
        (Administration, routes!(rights::deny_publishing)),
        (Reading, routes!(rights::privileged_namespaces)),
        (Administration, routes!(rights::allow_privileges)),
        (Administration, routes!(rights::deny_privileges)),
        (Reading, routes!(rights::restricted_namespaces)),
        (Administration, routes!(rights::restrict)),
        (Administration, routes!(rights::unrestrict)),
        (Reading, routes!(rights::grants)),
        (Administration, routes!(rights::grant)),
        (Administration, routes!(rights::revoke_grant)),
        (Reading, routes!(secrets::list_all)),
        (Deploying, routes!(secrets::set)),
        (Deploying, routes!(secrets::remove)),
        (Deploying, routes!(secrets::generate)),
        (Deploying, routes!(secrets::set_for_site)),
        (Deploying, routes!(secrets::remove_for_site)),
        (ReadingCluster, routes!(description::document)),
    ]
}

/// All routes, each behind the check of its permission.
pub(super) fn router() -> Router<Users> {
    let mut router = OpenApiRouter::default();
    for (permission, route) in all() {
        let guard = from_fn_with_state(permission, guard);
        router = router.routes(route.map(|handler| handler.route_layer(guard)));
    }
    Router::from(router)
}
