//! Asks the user before a command deletes or replaces data.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use crate::output::escape_controls;

/// Asks whether to continue despite `consequence`, and fails unless the user agrees. Does not ask if
/// `is_confirmed` is set, or if standard input is not a terminal.
pub(crate) fn confirm(is_confirmed: bool, consequence: &str) -> anyhow::Result<()> {
    if is_confirmed || !std::io::stdin().is_terminal() {
        return Ok(());
    }
    write!(std::io::stderr(), "{} Continue? [y/N] ", escape_controls(consequence))?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    anyhow::ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "cancelled: nothing was changed");
    Ok(())
}
