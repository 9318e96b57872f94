use weft_testkit::authority::Authority;

use super::*;
use crate::config::DriverConfig;

#[test]
fn an_agent_with_takeover_false_asks_for_no_standby() {
    let ca = Authority::new();
    let args = Args {
        config: PathBuf::new(),
        credentials: PathBuf::new(),
        node_credentials: None,
        leads: Vec::new(),
        listen: "192.0.2.1:7001".parse().unwrap(),
        metrics: None,
        state: Some(ca.state()),
    };
    for (line, has_standby) in [("", true), ("takeover: false", false)] {
        let text = format!(
            "cluster: edge\nfacts: {{ tier: edge, region: AT, cpu_price_ueur_h: 1, cpu_power_mw: 1, carbon_g_kwh: 1 }}\n{line}\n\
                 driver: {{ local: {{ run_dir: /run/a, cni_plugin: /bin/a, nodes: [{{ name: n1, cni_socket: /run/n1.sock, cpu: 1, memory: 1Gi }}] }} }}"
        );
        let config = Config::parse(&text, Path::new("agent.yaml")).unwrap();
        let DriverConfig::Local(local) = &config.driver else {
            panic!("{text}");
        };
        let node = Arc::new(ca.issue("node/edge/n1"));
        let host = FirstHost::of(&args, local, Some(node), &Vec::new().into()).unwrap();
        assert_eq!(host.standby(&config).is_some(), has_standby, "{line}");
    }
}
