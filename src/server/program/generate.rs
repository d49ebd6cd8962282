//! `generate`: man pages and shell completions, made from the parser.

use std::path::{Path, PathBuf};

use clap::{Args, Command};
use clap_complete::Shell;
use felix_uring_protocol::exit::{CommandError, Exit};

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
        // clap_complete's script for bash spells a program's hyphen in two ways, and then matches no subcommand.
        let [wrong, right] = ["__subcmd__", "__"].map(|hyphen| name.replace('-', hyphen));
        let script = String::from_utf8_lossy(&script).replace(&wrong, &right);
        std::fs::write(created(dir)?.join(file), script)?;
    }
    clap_mangen::generate_to(program, created("man/man1")?)
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    fn generated() -> tempfile::TempDir {
        let token = Arg::new("token")
            .long("token")
            .env("SECRET")
            .help("A token");
        let program = Command::new("two-words").subcommand(Command::new("dead-letters").arg(token));
        let share = tempfile::tempdir().unwrap();
        write_files(share.path(), program).unwrap();
        share
    }

    #[test]
    fn a_man_page_names_the_variable_of_a_flag() {
        let share = generated();
        let page = share.path().join("man/man1/two-words-dead-letters.1");
        assert!(std::fs::read_to_string(page).unwrap().contains("SECRET"));
    }

    #[test]
    fn bash_completes_the_flags_of_a_subcommand() {
        let share = generated();
        let script = "source bash-completion/completions/two-words
            COMP_WORDS=(two-words dead-letters --to) COMP_CWORD=2
            _two__words two-words --to dead-letters
            echo ${COMPREPLY[*]}";
        let mut bash = std::process::Command::new("bash");
        let output = bash.args(["-c", script]).current_dir(&share).output();
        assert_eq!(
            String::from_utf8_lossy(&output.unwrap().stdout),
            "--token\n"
        );
    }
}
