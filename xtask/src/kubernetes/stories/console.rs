//! The console for a team, by the chart's values.

use anyhow::Result;

use super::{chart::is_in_mesh, says};
use crate::{demo::mesh::text, kubernetes::testbed::Testbed};

const HOST: &str = "console.example";
/// The issuer is down, which must not keep the leads from starting.
const OIDC: &str = "leads.console.oidc.issuer=https://127.0.0.1:1,leads.console.oidc.audience=weft,\
    leads.console.oidc.ca=/etc/weft/console/tls.crt,leads.console.oidc.client_secret_file=/etc/weft/oidc/secret,\
    leads.console.oidc.access[0].group=all,leads.console.oidc.access[0].access=viewer";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("the chart serves the console");
    let berlin = &bed.berlin;
    let certificate = bed.shell(&format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={HOST} -addext subjectAltName=DNS:{HOST} -keyout console.key -out console.crt
        kubectl --context berlin -n weft-system create secret tls console --cert console.crt --key console.key >/dev/null
        cat console.crt"
    ))?;
    berlin.kubectl("-n weft-system create secret generic login --from-literal=secret=x")?;
    let values = format!(
        "leads.console.hosts={{{HOST}}},leads.console.tlsSecret=console,leads.console.oidcSecret=login,{OIDC}"
    );
    berlin.helm(&format!(
        "upgrade weft daemonset/chart -n weft-system --reuse-values --wait --set {values}"
    ))?;
    let seen = bed.soon("its Service answers with the Secret's certificate, and offers single sign-on", || {
        let service = berlin.get("-n weft-system service weft-console")?;
        let address = text(&service["spec"], "clusterIP");
        let script = format!(
            "echo '{certificate}' | curl -fsS --noproxy '*' -m 3 --cacert /dev/stdin --resolve {HOST}:443:{address} https://{HOST}/auth/session"
        );
        says(&berlin.on("n1", &script)?, "oidc")
    });
    berlin.helm("rollback weft -n weft-system --wait")?;
    berlin.kubectl("-n weft-system delete secret console login")?;
    bed.soon("the mesh is as before", || is_in_mesh(bed, berlin))
        .and(seen)
}
