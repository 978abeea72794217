//! The settings of proxies, certificates and the floating address.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use skep_api_types::route::RouteSettingsBody;
use skep_model::SecretBytes;

use super::{Setting, list};
use crate::client::Client;
use crate::commands::values::replace;
use crate::local_files::read_text;
use crate::watcher::Watcher;

pub(super) const PATH: &str = "/skep/v1/routes/settings";
/// Without routes, no node gets the floating address.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Routes and certificates")]
pub(super) struct RouteSettingsArgs {
    /// Only serve routes on nodes that satisfy this constraint, such as node.labels.edge==true;
    /// replaces the previous list (repeatable) [default: all nodes]
    #[arg(long = "route-constraint", value_name = "CONSTRAINT")]
    constraint: Vec<String>,
    /// Accept X-Forwarded-* headers and the PROXY protocol from this address or subnet; replaces the
    /// previous list (repeatable)
    #[arg(long, value_name = "SUBNET")]
    trusted_proxy: Vec<String>,
    /// Directory of the ACME server that issues certificates [default: Let's Encrypt]
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// File with the root certificates for the connection to the ACME server, in PEM format
    #[arg(long, value_name = "FILE")]
    acme_ca: Option<String>,
    /// Contact address for the account at the CA
    #[arg(long = "acme-email", value_name = "ADDRESS")]
    email: Option<String>,
    /// Key ID for external account binding
    #[arg(long, value_name = "ID")]
    eab_key_id: Option<String>,
    /// File with the HMAC key for external account binding, or - for standard input
    #[arg(long, value_name = "FILE")]
    eab_key_file: Option<String>,
    /// Order certificates without checking that their names lead to this cluster
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    skip_dns_check: Option<bool>,
    /// IPv4 address that one node with a working proxy holds, and that moves when the node fails
    #[arg(long, value_name = "ADDRESS")]
    floating_ip: Option<String>,
    /// Script that the leader runs when the floating address moves, to tell a cloud provider
    #[arg(long, value_name = "FILE")]
    floating_ip_hook: Option<String>,
    /// HTML file for the proxy's own errors, with {{status}}, {{title}} and {{message}}
    #[arg(long, value_name = "FILE")]
    error_page: Option<String>,
    /// Keep query strings in 'skep route logs', which all users can read. They often contain tokens
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    log_queries: Option<bool>,
}

impl RouteSettingsArgs {
    pub(super) fn apply(&self, settings: &mut RouteSettingsBody) -> anyhow::Result<()> {
        replace(&mut settings.constraints, list(&self.constraint));
        replace(&mut settings.trusted_proxies, list(&self.trusted_proxy));
        replace(&mut settings.acme_directory, self.acme_directory.clone());
        replace(&mut settings.acme_ca, self.acme_ca.as_deref().map(read_text).transpose()?);
        replace(&mut settings.email, self.email.clone());
        replace(&mut settings.eab_key_id, self.eab_key_id.clone());
        replace(&mut settings.skip_dns_check, self.skip_dns_check);
        replace(&mut settings.logs_queries, self.log_queries);
        replace(&mut settings.error_page, self.error_page.as_deref().map(read_text).transpose()?);
        if let Some(text) = &self.floating_ip {
            let invalid = || format!("invalid floating address {text:?}: use an IPv4 address, such as 192.0.2.10");
            settings.floating_ip = (!text.is_empty()).then(|| text.parse()).transpose().ok().with_context(invalid)?;
        }
        if let Some(file) = &self.floating_ip_hook {
            settings.floating_ip_hook = SecretBytes::new(read_text(file)?.into());
            settings.has_floating_ip_hook = !settings.floating_ip_hook.is_empty();
        }
        if let Some(file) = &self.eab_key_file {
            settings.eab_key = SecretBytes::new(read_text(file)?.trim().into());
            anyhow::ensure!(
                !settings.eab_key.is_empty() || settings.eab_key_id.is_empty(),
                "the key for external account binding is empty: to remove the binding, use --eab-key-id ''"
            );
        }
        Ok(())
    }
}

pub(super) fn describe(settings: RouteSettingsBody) -> Vec<Setting> {
    let floating_ip = match (settings.floating_ip, settings.floating_ip_holder.as_str()) {
        (None, _) => Setting::new("floating-ip", ""),
        (Some(address), "") => Setting::new("floating-ip", address).with_note("on no node yet"),
        (Some(address), node) => Setting::new("floating-ip", address).with_note(&format!("on {node}")),
    };
    let file = |name, is_stored| Setting::new(name, if is_stored { "(stored)" } else { "" });
    vec![
        Setting::new("route-constraint", settings.constraints.join(",")).if_empty("all nodes"),
        Setting::new("trusted-proxy", settings.trusted_proxies.join(",")),
        Setting::new("acme-directory", settings.acme_directory).if_empty("Let's Encrypt"),
        file("acme-ca", !settings.acme_ca.is_empty()),
        Setting::new("acme-email", settings.email),
        Setting::new("eab-key-id", settings.eab_key_id),
        Setting::new("skip-dns-check", settings.skip_dns_check),
        floating_ip,
        file("floating-ip-hook", settings.has_floating_ip_hook),
        file("error-page", !settings.error_page.is_empty()).if_empty("built-in"),
        Setting::new("log-queries", settings.logs_queries),
    ]
}

/// Returns the settings, after a moment for the leader to choose a node for the floating address.
pub(super) async fn await_holder(client: &Client) -> anyhow::Result<RouteSettingsBody> {
    let start = Instant::now();
    Watcher::new("skep settings")
        .run(async |_| {
            let settings: RouteSettingsBody = client.get(PATH).await?;
            if settings.floating_ip.is_none()
                || !settings.floating_ip_holder.is_empty()
                || start.elapsed() > HOLDER_TIMEOUT
            {
                return Ok(Some(settings));
            }
            Ok(None)
        })
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::parse_args;

    #[test]
    fn options_replace_or_clear_only_their_setting() {
        let (constraints, email) = (vec!["node.role==manager".to_owned()], "ann@example.com".to_owned());
        let mut settings = RouteSettingsBody { constraints, email, ..RouteSettingsBody::default() };
        let args: RouteSettingsArgs =
            parse_args(&["settings", "--route-constraint", "", "--trusted-proxy", "10.0.0.0/8"]);
        args.apply(&mut settings).unwrap();
        assert!(settings.constraints.is_empty() && !settings.email.is_empty());
        assert_eq!(settings.trusted_proxies, ["10.0.0.0/8"]);
    }
}
