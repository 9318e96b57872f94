//! Seeded meshes: clusters on a plane, and applications that are trees of ten services with users at one edge cluster.

use std::fmt::Write;

use anyhow::Result;
use control_model::{
    facts::ClusterFacts,
    goal::{self, Application, Tier},
    name::Name,
};
use fastrand::Rng;

const SERVICES_PER_APPLICATION: usize = 10;
/// The side of the plane.
const SIDE_KM: f64 = 3_000.0;
/// Light in fibre, there and back, on a route half as long again as the straight line.
const RTT_US_PER_KM: f64 = 15.0;

/// A cluster of one node, with 4 GiB per vCPU.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    pub(crate) name: Name,
    pub(crate) facts: ClusterFacts,
    pub(crate) cpu_milli: u64,
    pub(crate) at_km: (f64, f64),
}

impl Site {
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.cpu_milli * (4 << 30) / 1000
    }

    pub(crate) fn rtt_us(&self, other: &Self) -> u32 {
        if self.name == other.name {
            return 0;
        }
        let km = (self.at_km.0 - other.at_km.0).hypot(self.at_km.1 - other.at_km.1);
        1_000 + (km * RTT_US_PER_KM) as u32
    }
}

/// The applications request half of the sites' processors.
#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) sites: Vec<Site>,
    pub(crate) applications: Vec<Application>,
}

impl Workload {
    /// `clusters` sites, and ten services for each.
    pub(crate) fn new(clusters: usize, seed: u64) -> Result<Self> {
        let mut rng = Rng::with_seed(seed);
        let sites = (0..clusters).map(|number| site(number, &mut rng));
        let sites = sites.collect::<Result<Vec<_>>>()?;
        let edges: Vec<_> = sites
            .iter()
            .filter(|it| it.facts.tier == Tier::Edge)
            .collect();
        let applications = (0..clusters).map(|number| {
            let users = edges[rng.usize(..edges.len())];
            application(number, users, &mut rng)
        });
        Ok(Self {
            applications: applications.collect::<Result<_>>()?,
            sites,
        })
    }
}

fn site(number: usize, rng: &mut Rng) -> Result<Site> {
    let (tier, cpu_milli, price) = match number % 10 {
        0 => (Tier::Cloud, 56_000, 20_000),
        1..=3 => (Tier::Fog, 10_000, 40_000),
        _ => (Tier::Edge, 4_000, 80_000),
    };
    let at_km = (rng.f64() * SIDE_KM, rng.f64() * SIDE_KM);
    let half = |km: f64| u8::from(km > SIDE_KM / 2.0);
    let region = format!("r{}{}", half(at_km.0), half(at_km.1));
    let cpu_price_ueur_h = price * rng.u64(70..=130) / 100;
    Ok(Site {
        name: format!("c{number:04}").parse()?,
        facts: ClusterFacts {
            cpu_price_ueur_h,
            memory_price_ueur_h: cpu_price_ueur_h / 8,
            cpu_power_mw: rng.u64(3_000..=12_000),
            carbon_g_kwh: rng.u64(30..=800),
            ..ClusterFacts::new(tier, &region)
        },
        cpu_milli,
        at_km,
    })
}

/// One in four must stay in its users' region, and one link in five has a latency limit.
fn application(number: usize, users: &Site, rng: &mut Rng) -> Result<Application> {
    let constraints = match rng.u8(..4) {
        0 => format!(", constraints: {{ residency: [{}] }}", users.facts.region),
        _ => String::new(),
    };
    let (mut services, mut links) = (String::new(), String::new());
    for service in 0..SERVICES_PER_APPLICATION {
        let (cpu, rate) = (rng.u32(1..=10) * 100, rng.u32(1..=100));
        let mut ingress = String::new();
        if service == 0 {
            ingress = format!(", ingress: [{{ cluster: {}, rate: {rate} }}]", users.name);
        } else {
            let limit = if rng.u8(..5) == 0 {
                ", maxLatency: 20ms"
            } else {
                ""
            };
            let from = rng.usize(..service);
            writeln!(
                links,
                "    - {{ from: s{from}, to: s{service}, rate: {rate}{limit} }}"
            )?;
        }
        writeln!(
            services,
            "    - {{ name: s{service}, command: [serve], ports: [{{ name: http, port: 80 }}], \
             requests: {{ cpu: {cpu}m, memory: 256Mi }}{constraints}{ingress} }}"
        )?;
    }
    parse(
        &format!("a{number:04}"),
        &format!("  services:\n{services}  links:\n{links}"),
    )
}

/// An application with equal weights; `spec` holds the indented lines below `spec:`.
pub(crate) fn parse(name: &str, spec: &str) -> Result<Application> {
    let text = format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name} }}\nspec:\n{spec}  \
         weights: {{ energy: 1, cost: 1, latency: 1, performance: 1 }}\n"
    );
    Ok(goal::parse(&text)?.remove(0))
}
