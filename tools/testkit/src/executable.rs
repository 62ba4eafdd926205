//! Finds `combd` and `combload`. Cargo builds a binary only for the tests of its own package.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::SystemTime;

use crate::fixtures::children;

/// The `combd` of the running test's build profile. It is built first if it is missing or older than its sources.
pub fn combd_path() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    let built_by_cargo = env::var("CARGO_PKG_NAME").is_ok_and(|package| package == "comb");
    PATH.get_or_init(|| locate("combd", if built_by_cargo { &[] } else { &["src", "Cargo.lock"] }, "tidy"))
}

/// The same for `combload`.
pub fn combload_path() -> PathBuf {
    locate("combload", &["tools/combload/src"], "load")
}

/// `suite` is a test of the binary's package, with which Cargo builds the binary.
fn locate(binary: &str, sources: &[&str], suite: &str) -> PathBuf {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    // A test runs as `TARGET/PROFILE/deps/NAME`.
    let test = env::current_exe().unwrap();
    let directory = test.ancestors().nth(2).unwrap();
    let path = directory.join(binary);
    if sources.iter().any(|source| last_change(&workspace.join(source)) > last_change(&path)) {
        build(&workspace, directory, suite);
    }
    path
}

/// The latest modification time of a file, or of the files under a directory.
fn last_change(path: &Path) -> Option<SystemTime> {
    if path.is_dir() {
        return children(path).iter().filter_map(|child| last_change(child)).max();
    }
    path.metadata().ok()?.modified().ok()
}

fn build(workspace: &Path, directory: &Path, suite: &str) {
    let mut cargo = Command::new(env!("CARGO"));
    // Unlike `cargo build`, this reuses the dependencies that `cargo test --workspace` compiled.
    cargo.current_dir(workspace).args(["test", "--quiet", "--workspace", "--no-run", "--test", suite]);
    cargo.arg("--target-dir").arg(directory.parent().unwrap());
    if !directory.ends_with("debug") {
        cargo.arg("--profile").arg(directory.file_name().unwrap());
    }
    // Cargo sets these for the test. Build scripts that watch them would run again.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    assert!(cargo.status().unwrap().success(), "cannot build with {cargo:?}");
}
