//! Validates the fields that only Kubernetes reads: `podTemplate`, and the claim of a volume.
//!
//! A template may not touch the parts of a pod that Weft depends on. Its other fields are left to the API server, which
//! refuses those that its version does not know.

use serde_json::Value;

use super::Check;
use crate::{
    goal::{
        Bytes,
        document::{ServiceDoc, VolumeDoc},
        runtime::PodTemplate,
        size::MAX_POD_TEMPLATE_BYTES,
    },
    name::is_node_name,
};

/// Labels and annotations that select, attach or order Weft's pods, beside all below `weft.dev/`.
const RESERVED_KEYS: [&str; 7] = [
    "app.kubernetes.io/name",
    "app.kubernetes.io/part-of",
    "app.kubernetes.io/managed-by",
    "pod-template-hash",
    "controller.kubernetes.io/pod-deletion-cost",
    "k8s.v1.cni.cncf.io/networks",
    "v1.multus-cni.io/default-network",
];
/// Fields of the pod, each with the way out.
const POD_FIELDS: [(&str, &str); 3] = [
    (
        "hostNetwork",
        "leave it out, since such a pod cannot join the mesh, and use ports[].publish",
    ),
    ("restartPolicy", "leave it out"),
    (
        "terminationGracePeriodSeconds",
        "use the service's terminationGracePeriodSeconds",
    ),
];
/// Fields of the service's own container, likewise.
const CONTAINER_FIELDS: [(&str, &str); 10] = [
    ("image", "use the service's image"),
    ("command", "use the service's entrypoint"),
    ("args", "use the service's args"),
    ("resources/requests/cpu", "use the service's requests"),
    ("resources/requests/memory", "use the service's requests"),
    ("resources/limits/cpu", "use the service's limits"),
    ("resources/limits/memory", "use the service's limits"),
    (
        "resources/limits/nvidia.com~1gpu",
        "use the service's requests.gpu",
    ),
    ("lifecycle/preStop", "do that work on SIGTERM"),
    ("restartPolicy", "leave it out"),
];
/// The lists of the pod that Weft adds to, and those of its container.
const POD_LISTS: [&str; 4] = ["containers", "volumes", "hostAliases", "imagePullSecrets"];
const CONTAINER_LISTS: [&str; 3] = ["env", "ports", "volumeMounts"];

/// The faults of one template, each with its field below `podTemplate`.
#[derive(Default)]
struct Faults(Vec<(String, String)>);

impl Check {
    pub(super) fn pod_template(
        &mut self,
        path: &str,
        document: &ServiceDoc,
    ) -> Option<PodTemplate> {
        let written = document.pod_template.as_ref()?;
        let (path, line) = (format!("{path}.podTemplate"), written.referenced.line());
        let bytes = written.value.to_string().len();
        if bytes > MAX_POD_TEMPLATE_BYTES {
            let message = format!(
                "has {bytes} bytes as JSON, and the limit is {MAX_POD_TEMPLATE_BYTES}: move scripts and settings into a ConfigMap"
            );
            self.error(&path, line, message);
            return None;
        }
        let (mut template, mut faults) = (written.value.clone(), Faults::default());
        faults.values("", &mut template);
        faults.template(&template, document);
        for (field, message) in faults.0 {
            self.error(&format!("{path}{field}"), line, message);
        }
        template.sort_all_objects();
        Some(PodTemplate(template.to_string()))
    }

    /// The size and storage class of a volume.
    pub(super) fn claim(
        &mut self,
        path: &str,
        document: &VolumeDoc,
    ) -> (Option<Bytes>, Option<String>) {
        let is_own = document.host_path.is_none() && document.empty_dir.is_none();
        let (size, class) = (document.size.as_ref(), document.storage_class_name.as_ref());
        let bytes: Option<Bytes> = size.and_then(|text| self.parse(&format!("{path}.size"), text));
        let is_class = class.is_some_and(|it| is_node_name(&it.value));
        for (field, text, is_valid, wanted) in [
            ("size", size, bytes != Some(Bytes::default()), "10Gi"),
            ("storageClassName", class, is_class, "standard"),
        ] {
            let Some(text) = text else { continue };
            let message = match (is_own, is_valid) {
                (true, true) => continue,
                (true, false) => format!("{:?} is not valid: write it as in {wanted}", text.value),
                (false, _) => {
                    "is only for a slot's own volume: leave it out beside hostPath and emptyDir"
                        .to_owned()
                }
            };
            self.error(&format!("{path}.{field}"), text.referenced.line(), message);
        }
        (bytes, class.map(|it| it.value.clone()))
    }
}

impl Faults {
    fn add(&mut self, field: String, message: impl Into<String>) {
        self.0.push((field, message.into()));
    }

    fn reserved(&mut self, field: String, way_out: &str) {
        self.add(field, format!("is set by Weft: {way_out}"));
    }

    /// Refuses the means by which a patch removes things, and reads file modes as kubectl does.
    fn values(&mut self, field: &str, value: &mut Value) {
        match value {
            Value::Null => self.add(
                field.to_owned(),
                "has no value, and fields that Weft sets cannot be removed: give a value, or leave it out",
            ),
            Value::Array(items) => {
                for (i, item) in items.iter_mut().enumerate() {
                    self.values(&format!("{field}[{i}]"), item);
                }
            }
            Value::Object(fields) => {
                for (key, inner) in fields {
                    let field = format!("{field}.{key}");
                    if key.starts_with('$') {
                        self.add(field, "patch directives are not supported: leave it out");
                        continue;
                    }
                    // YAML 1.2 reads 0440 as the float 440.
                    let float = inner.as_f64().filter(|_| inner.is_f64());
                    let mode = float.and_then(|it| u32::from_str_radix(&it.to_string(), 8).ok());
                    if let ("mode" | "defaultMode", Some(mode)) = (key.as_str(), mode) {
                        *inner = mode.into();
                    }
                    self.values(&field, inner);
                }
            }
            _ => {}
        }
    }

    /// Refuses a value that is no mapping, or that has other fields than `known`.
    fn mapping(&mut self, field: &str, value: &Value, known: Option<[&str; 2]>) {
        if !value.is_object() && !value.is_null() {
            let message = "fields are expected here: write them as key: value";
            self.add(field.to_owned(), message);
        }
        let Some([first, second]) = known else { return };
        for key in keys(value).filter(|key| ![first, second].contains(key)) {
            let message = format!("is not known here: use {first} or {second}");
            self.add(format!("{field}.{key}"), message);
        }
    }

    fn lists(&mut self, field: &str, value: &Value, lists: &[&str]) {
        for list in lists {
            if !value[list].is_null() && !value[list].is_array() {
                let message = "a list is expected here: write each item after a dash";
                self.add(format!("{field}.{list}"), message);
            }
        }
    }

    fn template(&mut self, template: &Value, service: &ServiceDoc) {
        let (metadata, spec) = (&template["metadata"], &template["spec"]);
        self.mapping("", template, Some(["metadata", "spec"]));
        self.mapping(".metadata", metadata, Some(["labels", "annotations"]));
        self.mapping(".spec", spec, None);
        for kind in ["labels", "annotations"] {
            self.mapping(&format!(".metadata.{kind}"), &metadata[kind], None);
            for key in keys(&metadata[kind]) {
                if key.starts_with("weft.dev/") || RESERVED_KEYS.contains(&key) {
                    self.reserved(format!(".metadata.{kind}.{key}"), "choose another key");
                }
            }
        }
        self.fields(".spec", spec, &POD_FIELDS);
        self.lists(".spec", spec, &POD_LISTS);
        for (i, volume) in items(&spec["volumes"]).enumerate() {
            let name = volume["name"].as_str().unwrap_or_default();
            if is_generated(name) || service.volumes.iter().any(|it| it.name.value == name) {
                let message =
                    format!("{name:?} names a volume that Weft creates: choose another name");
                self.add(format!(".spec.volumes[{i}].name"), message);
            }
        }
        let own = service.name.value.as_str();
        for (i, container) in items(&spec["containers"]).enumerate() {
            let field = format!(".spec.containers[{i}]");
            if container["name"] == own {
                self.own_container(&field, container);
            } else if container["image"].is_null() {
                let message = format!(
                    "has no image: add one for a sidecar, or write name: {own} for the service's own container"
                );
                self.add(field, message);
            }
        }
    }

    fn own_container(&mut self, field: &str, container: &Value) {
        self.fields(field, container, &CONTAINER_FIELDS);
        self.lists(field, container, &CONTAINER_LISTS);
        for (i, variable) in items(&container["env"]).enumerate() {
            let name = variable["name"].as_str().unwrap_or_default();
            if name.starts_with("WEFT_") {
                let way_out = "choose a name that does not begin with WEFT_";
                self.reserved(format!("{field}.env[{i}].name"), way_out);
            }
        }
    }

    /// `reserved` holds JSON pointers without their first slash.
    fn fields(&mut self, field: &str, value: &Value, reserved: &[(&str, &str)]) {
        for (pointer, way_out) in reserved {
            if value.pointer(&format!("/{pointer}")).is_some() {
                let inner = pointer.replace('/', ".").replace("~1", "/");
                self.reserved(format!("{field}.{inner}"), way_out);
            }
        }
    }
}

fn keys(value: &Value) -> impl Iterator<Item = &str> {
    let fields = value.as_object().into_iter().flatten();
    fields.map(|(key, _)| key.as_str())
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// True for the names that the agent gives a pod's volumes.
fn is_generated(name: &str) -> bool {
    let number = name.strip_prefix("empty-").or(name.strip_prefix("claim-"));
    name == "files" || number.is_some_and(|it| it.parse::<usize>().is_ok())
}
