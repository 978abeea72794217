//! Asks the user before a command deletes or replaces data.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use crate::output::{escape_controls, fit};

/// Asks whether to continue despite `consequence`, unless `is_confirmed` is set. Fails if the user does not agree, or
/// if standard input is not a terminal. `consequence` may have several lines.
pub(crate) fn confirm(is_confirmed: bool, consequence: &str) -> anyhow::Result<()> {
    if is_confirmed {
        return Ok(());
    }
    let consequence = consequence.lines().map(escape_controls).collect::<Vec<_>>().join("\n");
    if !std::io::stdin().is_terminal() {
        writeln!(std::io::stderr(), "{consequence}")?;
        anyhow::bail!("nothing was changed: add --yes to confirm, because standard input is not a terminal");
    }
    write!(std::io::stderr(), "{} ", fit(&format!("{consequence} Continue? [y/N]"), &console::Term::stderr()))?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    anyhow::ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "cancelled: nothing was changed");
    Ok(())
}
