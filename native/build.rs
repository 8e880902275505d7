//! Tells the module how it is optimized, so that a benchmark can reject a slow build.

fn main() {
    let level = std::env::var("OPT_LEVEL").unwrap_or_default();
    println!("cargo::rustc-env=MESHFOLD_OPT_LEVEL={level}");
    println!("cargo::rerun-if-changed=build.rs");
}
