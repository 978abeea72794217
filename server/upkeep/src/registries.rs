//! Checks the cluster's logins for registries, and renews their passwords.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use skep_http::DaemonState;
use skep_http::caller::now;
use skep_images::credentials::Credentials;
use skep_images::pull_error::PullError;
use skep_loops::Loop;
use skep_manager::Manager;
use skep_manager_core::access::registry_logins::{self, LoginCommand};
use skep_manager_core::control::Command;
use skep_model::registry_login::RegistryLogin;
use skep_model::user::Principal;
use skep_model::{SecretBytes, with_causes};

/// The age at which the leader renews a password. Google's tokens last for an hour, and those of ECR for twelve.
const RENEWAL_AGE: Duration = Duration::from_secs(15 * 60);

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The time for a login's command, and for the answer of its registry.
const TIMEOUT: Duration = Duration::from_secs(30);

const PASSWORD_LEN_MAX: usize = 16 << 10;

/// Runs a login's command, if it has one, and returns the login once its registry has accepted it.
pub async fn verified(state: &DaemonState, mut login: RegistryLogin) -> Result<RegistryLogin, String> {
    if !login.command.is_empty() {
        let failed =
            |cause| format!("the command for the password has failed on node {}: {cause}", skep_engine::host_name());
        login.password = read_password(&login.command).await.map_err(failed)?;
    }
    if login.username.is_empty() || !(1..=PASSWORD_LEN_MAX).contains(&login.password.len()) {
        return Err(format!("a login needs a user name, and a password of at most {PASSWORD_LEN_MAX} bytes"));
    }
    let credentials = Credentials::Basic { username: login.username.clone(), password: login.password.clone() };
    let answer = tokio::time::timeout(TIMEOUT, state.engine.images().login(&login.registry, &credentials)).await;
    answer
        .map_err(|_| format!("registry {} did not respond within {TIMEOUT:?}", login.registry))?
        .map_err(|error| with_causes(&error))?;
    Ok(RegistryLogin { renewed_at: now(), error: None, ..login })
}

/// Tries the stored passwords, and records which of them their registries refuse. Those from a command are renewed instead.
pub(crate) async fn check_passwords(state: &DaemonState, manager: &Manager, rounds: &Loop) {
    let tables = manager.stale_view();
    let stored = registry_logins::all(&tables).filter(|(_, login)| login.command.is_empty());
    for (application, old) in Vec::from_iter(stored) {
        let credentials = Credentials::Basic { username: old.username.clone(), password: old.password.clone() };
        let transfer = state.engine.images().transfer();
        let error = match rounds.step(tokio::time::timeout(TIMEOUT, transfer.login(&old.registry, &credentials))).await
        {
            Ok(Ok(())) => None,
            Ok(Err(error @ PullError::Login { is_refused: true, .. })) => Some(format!("{:.500}", error.to_string())),
            // An outage says nothing about the password.
            Ok(Err(_)) | Err(_) => continue,
        };
        if error.is_some() != old.error.is_some() {
            let application = application.map(|application| application.name.clone());
            let command =
                LoginCommand::Renew { previous: old.renewed_at, login: RegistryLogin { error, ..old.clone() } };
            // After an error, the next check finds the same.
            drop(manager.execute(Principal::Root, Command::RegistryLogin { application, command }).await);
        }
    }
}

async fn read_password(command: &str) -> Result<SecretBytes, String> {
    let mut shell = tokio::process::Command::new("/bin/sh");
    // systemd sets no home directory, where the programs of clouds look for their keys.
    shell.args(["-c", command]).env("HOME", "/root").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, shell.output()).await;
    let output =
        output.map_err(|_| format!("it has not ended within {TIMEOUT:?}"))?.map_err(|error| error.to_string())?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{}: {:.300}", output.status, text.trim().lines().last().unwrap_or_default()));
    }
    Ok(SecretBytes::new(output.stdout.trim_ascii().to_vec()))
}

/// Renews the passwords that come from a command. A loop of each manager.
///
/// The other managers try it a little later than the leader, which may lack the program.
pub async fn renew_passwords(state: Arc<DaemonState>, manager: Manager, rounds: Loop) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        let tables = manager.stale_view();
        let due_age = if manager.is_leader() { RENEWAL_AGE } else { RENEWAL_AGE + 2 * CHECK_INTERVAL };
        for (application, old) in Vec::from_iter(registry_logins::all(&tables)) {
            let age = if old.renewed_at > now() { due_age } else { now().since(old.renewed_at) };
            if old.command.is_empty() || age < due_age {
                continue;
            }
            let login = match rounds.step(verified(&state, old.clone())).await {
                Ok(renewed) => renewed,
                // By now, all managers have tried.
                Err(error) if age >= 2 * RENEWAL_AGE && old.error.is_none() => {
                    RegistryLogin { error: Some(error), ..old.clone() }
                }
                Err(_) => continue,
            };
            let application = application.map(|application| application.name.clone());
            let command = LoginCommand::Renew { previous: old.renewed_at, login };
            // An error means that another manager was faster, or that there is no leader. The next round shows which.
            drop(manager.execute(Principal::Root, Command::RegistryLogin { application, command }).await);
        }
    }
}
