//! Checks that the Kubernetes manifests are valid for all supported releases, and that the engine runs in its image
//! with their settings.

mod container;

use std::fs;

use eventstream_support::process::workspace_root;
use eventstream_support::python::Package;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::skipped;
use serde_json::Value;

use container::Container;

const MANIFESTS: &str = "configs/kubernetes/eventstream.yaml";
const CLUSTER_MANIFESTS: &str = "configs/kubernetes/cluster.yaml";
/// The current release, and the oldest one that is supported.
const RELEASES: [&str; 2] = ["1.37", "1.35"];
/// The validator package. It includes the schemas of all releases up to its own version.
const VALIDATOR: &str = "kubernetes-validate==1.37.0";

fn manifests() -> String {
    fs::read_to_string(workspace_root().join(MANIFESTS)).unwrap()
}

/// Validates the manifests. Returns whether all resources are valid, and the validator's output. Unknown fields are
/// errors.
fn validated(validator: &Package, release: &str, text: &str) -> (bool, String) {
    let dir = DataDir::new();
    let file = dir.path().with_extension("yaml");
    fs::write(&file, text).unwrap();
    let mut command = validator.python();
    command.args(["-m", "kubernetes_validate", "--strict", "--kubernetes-version", release]).arg(&file);
    let output = command.output().unwrap();
    fs::remove_file(&file).unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn manifests_are_valid_for_each_supported_release() {
    let validator = match Package::install(VALIDATOR) {
        Ok(validator) => validator,
        Err(reason) => return skipped("manifests_are_valid_for_each_supported_release", &reason.to_string()),
    };
    let text = manifests() + "---\n" + &fs::read_to_string(workspace_root().join(CLUSTER_MANIFESTS)).unwrap();
    for release in RELEASES {
        let (is_valid, reported) = validated(&validator, release, &text);
        // A kind without a schema would only be a warning.
        let passed = reported.lines().filter(|line| line.contains(" passed for ")).count();
        assert!(is_valid && passed == text.split("\n---\n").count(), "{release}: {reported}");
        for (right, wrong) in [("hostNetwork: true", "hostNetwrk: true"), ("periodSeconds: 10", "periodSeconds: soon")]
        {
            let (is_valid, reported) = validated(&validator, release, &text.replace(right, wrong));
            assert!(!is_valid && reported.contains("daemonset/eventstream"), "{wrong}: {reported}");
        }
    }
}

#[test]
fn each_pod_of_the_stateful_set_is_a_node_of_its_configuration() {
    let text = fs::read_to_string(workspace_root().join(CLUSTER_MANIFESTS)).unwrap();
    let manifests: Vec<Value> = serde_saphyr::from_multiple(&text).unwrap();
    let of_kind = |kind: &str| manifests.iter().find(|manifest| manifest["kind"] == kind).unwrap();
    let config = of_kind("ConfigMap")["data"]["eventstream.yaml"].as_str().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("eventstream.yaml");
    fs::write(&file, config).unwrap();
    let Value::Object(set) = of_kind("StatefulSet") else { panic!("not an object") };
    let [name, namespace] = ["name", "namespace"].map(|key| set["metadata"][key].as_str().unwrap());
    let service = set["spec"]["serviceName"].as_str().unwrap();
    let first = set["spec"]["ordinals"]["start"].as_u64().unwrap();
    let pods = first..first + set["spec"]["replicas"].as_u64().unwrap();
    for node in first..=pods.end {
        let entry = format!("{{id: {node}, address: '{name}-{node}.{service}.{namespace}.svc:7400'}}");
        let mut plan = std::process::Command::new(eventstream_tests::binaries::engine());
        let output = plan.args(["topology", "--node", &node.to_string(), "--config"]).arg(&file).output().unwrap();
        assert_eq!([config.contains(&entry), output.status.success()], [pods.contains(&node); 2], "{output:?}");
    }
}

#[test]
fn the_engine_runs_in_its_image_with_the_manifest_settings() {
    let manifests: Vec<Value> = serde_saphyr::from_multiple(&manifests()).unwrap();
    let of_kind = |kind: &str| manifests.iter().find(|manifest| manifest["kind"] == kind).unwrap();
    let pod = &of_kind("DaemonSet")["spec"]["template"]["spec"];
    let mut files = of_kind("ConfigMap")["data"].as_object().unwrap().clone();
    let snmp = "gateway: {snmp: {community_file: /etc/eventstream/community, routers: [127.0.0.1]}}";
    files.extend([("snmp.yaml".into(), snmp.into()), ("community".into(), "a".into())]);
    let mut engine = match Container::start(&pod["containers"][0], &files) {
        Ok(engine) => engine,
        Err(reason) => {
            return skipped("the_engine_runs_in_its_image_with_the_manifest_settings", &reason.to_string());
        }
    };
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
        engine.wait_for_probe(&pod["containers"][0][probe]["httpGet"]);
    }
    let port: u16 = of_kind("DaemonSet")["spec"]["template"]["metadata"]["annotations"]["prometheus.io/port"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    // Prometheus scrapes the node's address, so a listener on 127.0.0.1 alone must not pass.
    engine.wait_for_probe(&serde_json::json!({"host": "127.0.0.2", "port": port, "path": "/metrics"}));
    let status: Value = serde_json::from_str(&engine.command(&["status", "--json"])).unwrap();
    let queue = &status["queues"][0];
    assert!(queue["mode"].as_str().unwrap().starts_with("xdp-native"), "{queue}");
    // The check warns if the table of interfaces is on the read-only root.
    engine.command(&["check", "--strict", "--config", "/etc/eventstream/snmp.yaml"]);
    engine.command(&["send", "jobs/new", "one"]);
    assert_eq!(engine.command(&["tail", "-p", "--start", "earliest", "--timeout", "20", "-n", "1", "jobs/#"]), "one\n");
    let timeout = pod["terminationGracePeriodSeconds"].as_u64().unwrap();
    engine.stop(std::time::Duration::from_secs(timeout));
}
