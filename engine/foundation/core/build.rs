//! Maps the model-checking Cargo features to the `cfg` flags used in the source.

fn main() {
    let is_enabled = |feature: &str| std::env::var_os(format!("CARGO_FEATURE_{feature}")).is_some();
    // Loom and shuttle are mutually exclusive, so `--all-features` builds with the real atomics.
    if is_enabled("LOOM") != is_enabled("SHUTTLE") {
        for (feature, cfg) in [("LOOM", "loom_model"), ("SHUTTLE", "shuttle_model"), ("MUTATION", "mutate_orderings")] {
            if is_enabled(feature) {
                println!("cargo::rustc-cfg={cfg}");
            }
        }
    }
    println!("cargo::rerun-if-changed=build.rs");
}
