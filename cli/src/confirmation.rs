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
    let answer = ask(&fit(&format!("{consequence} Continue? [y/N]"), &console::Term::stderr()))?;
    anyhow::ensure!(matches!(answer.to_lowercase().as_str(), "y" | "yes"), "cancelled: nothing was changed");
    Ok(())
}

/// Reads one line from the terminal.
pub(crate) fn ask(question: &str) -> anyhow::Result<String> {
    write!(std::io::stderr(), "{question} ")?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(answer.trim().to_owned())
}

/// Prints a prompt, and returns the user's next line in lower case.
pub(crate) async fn read_answer(prompt: &str) -> anyhow::Result<String> {
    write!(std::io::stderr(), "{prompt} ")?;
    // A thread of its own lets Ctrl-C end the command.
    let (sender, line) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || drop(sender.send(std::io::stdin().lines().next())));
    Ok(line.await?.transpose()?.unwrap_or_default().trim().to_lowercase())
}
