//! `generate`: man pages and shell completions, made from the parser.

use std::path::{Path, PathBuf};

use clap::{Args, Command};
use clap_complete::Shell;

use super::exit::{CommandError, Exit};

/// The flags of `generate`, for the broker and the load tool.
#[derive(Debug, Args)]
pub struct GenerateArgs {
    /// Where to write them, in the layout of /usr/share
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

impl GenerateArgs {
    /// Writes the files for `program` and its subcommands.
    pub fn run(&self, program: Command) -> Result<Exit, CommandError> {
        write_files(&self.dir, program).map_err(|error| {
            CommandError::failed(format!(
                "cannot write below {}: {error}",
                self.dir.display()
            ))
        })?;
        Ok(Exit::Done)
    }
}

fn write_files(share: &Path, program: Command) -> std::io::Result<()> {
    let created = |below: &str| {
        let dir = share.join(below);
        std::fs::create_dir_all(&dir).map(|()| dir)
    };
    let name = program.get_name();
    for (shell, dir, file) in [
        (Shell::Bash, "bash-completion/completions", name.to_owned()),
        (Shell::Zsh, "zsh/site-functions", format!("_{name}")),
        (
            Shell::Fish,
            "fish/vendor_completions.d",
            format!("{name}.fish"),
        ),
    ] {
        // In memory first: the generator panics when a write fails.
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut program.clone(), name, &mut script);
        std::fs::write(created(dir)?.join(file), script)?;
    }
    clap_mangen::generate_to(program, created("man/man1")?)
}
