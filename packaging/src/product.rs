//! The binaries that are packaged.

use std::path::PathBuf;

use eventstream_support::process::workspace_root;

/// The settings that differ between packages.
#[derive(Debug)]
pub struct Product {
    /// The name of the package, which is also used for the binary, service, user and directories.
    pub name: &'static str,
    pub description: &'static str,
    /// Whether the package includes a working configuration. If not, the service does not start until one is created.
    pub is_configured: bool,
    /// Example configurations and their schemas, as paths relative to `configs`.
    pub examples: &'static [&'static str],
    /// Additional files, as pairs of install path and path relative to `packaging`.
    pub files: &'static [(&'static str, &'static str)],
    /// Whether the package includes the recipes.
    pub has_recipes: bool,
}

pub const ENGINE: Product = Product {
    name: "eventstream",
    description: "event streaming engine for high-volume UDP traffic\n \
        The engine uses XDP to bypass the kernel's network stack. It removes\n \
        duplicates, stores events on disk, and delivers them to subscribers. Every\n \
        datagram and every event is accounted for in exactly one counter.",
    is_configured: true,
    examples: &[
        "default.yaml",
        "dedicated.yaml",
        "grafana/eventstream.json",
        "low-latency.yaml",
        "prometheus/alerts.yaml",
        "schemas/eventstream.json",
        "schemas/users.json",
    ],
    files: &[
        ("usr/include/eventstream_broadcast.h", "../clients/c/eventstream_broadcast.h"),
        ("usr/lib/tmpfiles.d/eventstream.conf", "tmpfiles.conf"),
        ("usr/share/doc/eventstream/examples/read_broadcast.c", "../clients/c/read_broadcast.c"),
        ("usr/share/eventstream/xdp.conf", "xdp.conf"),
    ],
    has_recipes: true,
};

pub const GATEWAY: Product = Product {
    name: "eventstream-gateway",
    description: "bridges and HTTP and gRPC front end for an eventstream engine\n \
        The gateway writes logged events to PostgreSQL, Kafka, NATS JetStream,\n \
        Elasticsearch, Loki, or any HTTP server, and acknowledges each event once\n \
        the target has confirmed it. Clients publish and subscribe with their own\n \
        permissions.",
    is_configured: false,
    examples: &[
        "gateway/clickhouse.yaml",
        "gateway/http.yaml",
        "gateway/kafka.yaml",
        "gateway/nats.yaml",
        "gateway/parquet.yaml",
        "gateway/postgres.yaml",
        "gateway/serve.yaml",
        "prometheus/gateway-alerts.yaml",
        "schemas/gateway-bridge.json",
        "schemas/gateway-serve.json",
    ],
    files: &[
        ("usr/lib/systemd/system/eventstream-bridges.service", "eventstream-bridges.service"),
        ("usr/lib/systemd/system/eventstream-gateway-serve.service", "eventstream-gateway-serve.service"),
    ],
    has_recipes: false,
};

impl Product {
    pub fn configuration(&self) -> String {
        format!("etc/{0}/{0}.yaml", self.name)
    }

    pub fn service(&self) -> String {
        format!("usr/lib/systemd/system/{}.service", self.name)
    }
}

/// Returns the path of a source file in `packaging`.
pub fn source(name: &str) -> PathBuf {
    workspace_root().join("packaging").join(name)
}
