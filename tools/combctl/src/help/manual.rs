//! Shell completions and man pages, generated from the command-line definition.

use std::io::{self, Write as _};
use std::path::Path;

use clap::Command;
use clap_complete::Shell;

use crate::failure::Failure;

pub(crate) fn completions(mut command: Command, shell: Shell) -> Result<bool, Failure> {
    // The generator panics if a write fails, so it does not get standard output.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "combctl", &mut script);
    io::stdout().write_all(&script)?;
    Ok(true)
}

pub(crate) fn man(command: Command, directory: Option<&Path>) -> Result<bool, Failure> {
    match directory {
        None => clap_mangen::Man::new(command).render(&mut io::stdout())?,
        Some(directory) => std::fs::create_dir_all(directory)
            .and_then(|()| clap_mangen::generate_to(command, directory))
            .map_err(|error| comb_storage::io::with_path(&error, "writing man pages to", directory))?,
    }
    Ok(true)
}
