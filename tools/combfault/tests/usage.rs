//! The command line. With this test, `cargo test --workspace` also builds the program, which CI then runs.

use std::process::Command;

#[test]
fn missing_binaries_are_named_before_anything_starts() -> std::io::Result<()> {
    let empty = tempfile::tempdir()?;
    let output = Command::new(env!("CARGO_BIN_EXE_combfault")).arg("--bin").arg(empty.path()).output()?;
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("combd does not exist"), "{output:?}");
    Ok(())
}
