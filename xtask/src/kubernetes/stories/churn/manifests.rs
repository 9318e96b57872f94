//! The objects that a model asks of each cluster.
//!
//! All pods but the goal's run on `n1`. So in the cluster without the goal, `n2` has no pod of the namespace.

use serde_json::{Value, json};

use super::model::{Field, Kind, Model, Rollout, Site, Workload};
use crate::kubernetes::{stories::pods, testbed::CLUSTERS};

pub(super) const CALLER: &str = "churn-caller";
pub(super) const WEB: &str = "churn-web";
pub(super) const GOAL: &str = "churn-goal";
/// The goal's twin.
pub(super) const PLAIN: &str = "churn-plain";
pub(super) const SECRET: &str = "churn-secret";
/// The `VERSION` of pods that never listen.
pub(super) const STUCK: &str = "stuck";

/// Answers `POD PORT VERSION VARIABLE FILE`, at `/slow` over some seconds. Open calls outlast SIGTERM.
const SERVE: &str = r#"if [ $VERSION = stuck ]; then trap exit TERM; sleep 9999 & wait; fi
answer="return 200 \"\$hostname \$server_port $VERSION $SECRET `cat /run/secret`\";"
echo "daemon off; events {} http { access_log off; server { listen 8080; listen 8081;
  location / { $answer } location /slow { limit_rate 60; $answer } } }" >/tmp/conf
nginx -c /tmp/conf & trap "kill -QUIT $!; wait" TERM; wait"#;

impl Kind {
    /// The Service whose ClusterIP is the twin.
    pub(super) fn service(self) -> &'static str {
        match self {
            Self::Annotated => "churn-annotated",
            Self::Export => "churn-export",
            Self::Goal => PLAIN,
        }
    }

    /// The Service that Weft makes to name the VIP.
    pub(super) fn vip_name(self) -> &'static str {
        match self {
            Self::Annotated => "churn-annotated-balanced",
            Self::Export => "churn-export-clusterset",
            Self::Goal => "churn-goal-web-balanced",
        }
    }
}

pub(super) fn objects(model: &Model, site: Site) -> Vec<Value> {
    let rollout = &model.rollouts[&Workload::Web(site)];
    let mut objects = vec![
        pods::attached(CALLER, "n1"),
        deployment(&server(WEB, rollout), rollout),
        service(model, Kind::Annotated),
        service(model, Kind::Export),
        json!({ "apiVersion": "multicluster.x-k8s.io/v1beta1", "kind": "ServiceExport", "metadata": metadata(Kind::Export.service()) }),
    ];
    if site == Site::Paris {
        objects.push(server("churn-spare", &Rollout::default()));
    }
    if site == model.goal_site {
        objects.push(goal(model));
        objects.extend(plain(model));
    }
    objects
}

pub(super) fn secret_value(model: &Model) -> String {
    format!("secret{}", model.secret)
}

fn metadata(name: &str) -> Value {
    json!({ "name": name, "namespace": "shop" })
}

fn env(rollout: &Rollout) -> Value {
    let version = if rollout.is_stuck {
        STUCK.to_owned()
    } else {
        format!("v{}", rollout.version)
    };
    json!({ "name": "VERSION", "value": version })
}

fn server(name: &str, rollout: &Rollout) -> Value {
    let mut pod = pods::web(name, "n1");
    pod["spec"]["terminationGracePeriodSeconds"] = json!(30);
    let container = &mut pod["spec"]["containers"][0];
    container["command"] = json!(["sh", "-c", SERVE]);
    container["env"] = json!([env(rollout)]);
    // Longer than a restart of the parts that spread the news.
    container["lifecycle"] = json!({ "preStop": { "sleep": { "seconds": 20 } } });
    pod
}

fn deployment(pod: &Value, rollout: &Rollout) -> Value {
    let metadata = &pod["metadata"];
    json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": metadata["name"], "namespace": "shop" },
        "spec": { "replicas": rollout.replicas, "selector": { "matchLabels": metadata["labels"] },
            "template": { "metadata": metadata, "spec": pod["spec"] } } })
}

fn service(model: &Model, kind: Kind) -> Value {
    let field = |field| match model.fields[&field] {
        "" => Value::Null,
        text => serde_json::from_str(text).unwrap_or_else(|_| json!(text)),
    };
    let mut ports = vec![json!({ "name": field(Field::PortName), "port": 80,
        "targetPort": field(Field::TargetPort), "appProtocol": field(Field::AppProtocol) })];
    match model.fields[&Field::SecondPort] {
        "TCP" => ports.push(json!({ "name": "second", "port": 81, "targetPort": 8081 })),
        "UDP" => ports.push(json!({ "name": "dns", "port": 53, "protocol": "UDP" })),
        _ => {}
    }
    let mut spec = json!({ "ports": ports, "type": field(Field::Type),
        "selector": { "run": format!("churn-{}", model.fields[&Field::Selector]) },
        "internalTrafficPolicy": field(Field::InternalTrafficPolicy),
        "sessionAffinity": field(Field::SessionAffinity),
        "trafficDistribution": field(Field::TrafficDistribution),
        "publishNotReadyAddresses": field(Field::PublishNotReady),
        "ipFamilyPolicy": field(Field::IpFamilyPolicy) });
    if spec["type"] != "ClusterIP" {
        spec["externalTrafficPolicy"] = field(Field::ExternalTrafficPolicy);
    }
    if spec["sessionAffinity"] == "ClientIP" {
        spec["sessionAffinityConfig"] =
            json!({ "clientIP": { "timeoutSeconds": field(Field::AffinityTimeout) } });
    }
    if !field(Field::ExternalIps).is_null() {
        // Reserved for documentation (RFC 5737), and never called.
        spec["externalIPs"] = json!([format!("203.0.113.{}", kind as u8 + 1)]);
    }
    let mut metadata = metadata(kind.service());
    if kind == Kind::Annotated {
        metadata["annotations"] = json!({ "weft.dev/policies": field(Field::Policies) });
    }
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec })
}

fn goal(model: &Model) -> Value {
    let rollout = &model.rollouts[&Workload::Goal];
    let mut twin = server(PLAIN, rollout)["spec"]["containers"][0].take();
    if model.has_denied_update {
        twin["env"][0]["value"] = json!("denied");
    }
    // Like a Deployment, it has no trial and never undoes an update.
    let service = json!({ "name": "web", "image": twin["image"], "entrypoint": twin["command"], "env": twin["env"],
        "readinessProbe": twin["readinessProbe"], "requests": twin["resources"]["requests"],
        "replicas": rollout.replicas, "minReadySeconds": 0, "startupSeconds": 3600,
        "ports": [{ "name": "web", "port": 80, "targetPort": 8080 }],
        "constraints": { "cluster": [CLUSTERS[model.goal_site as usize]] },
        "secrets": [{ "name": SECRET, "env": "SECRET", "path": "/run/secret" }] });
    pods::application(
        GOAL,
        &json!({ "services": [service], "grants": [{ "toNamespace": "shop" }] }),
    )
}

fn plain(model: &Model) -> [Value; 3] {
    let (rollout, value) = (&model.rollouts[&Workload::Goal], secret_value(model));
    let mut pod = server(PLAIN, rollout);
    // A rotation restarts the pods, as with Helm's checksum annotation.
    pod["metadata"]["annotations"] = json!({ "weft.dev/attach": "false", "checksum": value });
    pod["spec"]["volumes"] = json!([{ "name": "secret", "secret": { "secretName": PLAIN } }]);
    let container = &mut pod["spec"]["containers"][0];
    container["env"] = json!([env(rollout), { "name": "SECRET", "valueFrom": { "secretKeyRef": { "name": PLAIN, "key": "value" } } }]);
    container["volumeMounts"] =
        json!([{ "name": "secret", "mountPath": "/run/secret", "subPath": "value" }]);
    // As Weft gives to a goal's pods.
    container["lifecycle"]["preStop"]["sleep"]["seconds"] = json!(5);
    let mut service = pods::web_service(PLAIN);
    service["metadata"] = metadata(PLAIN);
    [
        json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata(PLAIN), "stringData": { "value": value } }),
        deployment(&pod, rollout),
        service,
    ]
}
