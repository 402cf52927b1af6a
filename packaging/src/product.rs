//! The programs that have packages of their own.

use std::path::PathBuf;

use eventstream_support::process::workspace_root;

/// What differs between the packages.
#[derive(Debug)]
pub struct Product {
    /// Of the package, the program, the service, its user, and its folders.
    pub name: &'static str,
    pub description: &'static str,
    /// Whether it is installed with a configuration that works. Otherwise the service waits for one.
    pub is_configured: bool,
    /// In `configs`.
    pub examples: &'static [&'static str],
    /// Other files: where they are installed, and their names in `packaging`.
    pub files: &'static [(&'static str, &'static str)],
}

pub const ENGINE: Product = Product {
    name: "eventstream",
    description: "event streaming engine for hosts that are flooded with UDP\n \
        It takes datagrams past the kernel's network stack with XDP, removes\n \
        duplicates, keeps events on disk, and hands them to subscribers. Every\n \
        datagram and every event ends in exactly one counter.",
    is_configured: true,
    examples: &["default.yaml", "dedicated.yaml", "prometheus/alerts.yaml"],
    files: &[("usr/share/eventstream/xdp.conf", "xdp.conf")],
};

pub const GATEWAY: Product = Product {
    name: "eventstream-gateway",
    description: "bridges and HTTP and gRPC front end for an eventstream engine\n \
        It writes what the engine has logged to PostgreSQL, Kafka, NATS JetStream,\n \
        Elasticsearch, Loki, or any HTTP server, and tells the engine that an event is\n \
        done once the target has confirmed it. Clients publish and subscribe with\n \
        their own rights.",
    is_configured: false,
    examples: &[
        "gateway/http.yaml",
        "gateway/kafka.yaml",
        "gateway/nats.yaml",
        "gateway/postgres.yaml",
        "gateway/serve.yaml",
        "prometheus/gateway-alerts.yaml",
    ],
    files: &[("usr/lib/systemd/system/eventstream-gateway-serve.service", "eventstream-gateway-serve.service")],
};

impl Product {
    pub fn configuration(&self) -> String {
        format!("etc/{0}/{0}.yaml", self.name)
    }

    pub fn service(&self) -> String {
        format!("usr/lib/systemd/system/{}.service", self.name)
    }
}

/// A file that goes into packages.
pub fn source(name: &str) -> PathBuf {
    workspace_root().join("packaging").join(name)
}
