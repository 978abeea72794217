//! Keeps the responses of a preview from changing the cookies of other sites.

use http::header::SET_COOKIE;
use http::{HeaderMap, HeaderValue};

/// Removes the cookies for any domain other than `host` and its subdomains.
pub(crate) fn keep_cookies_within(host: &str, headers: &mut HeaderMap) {
    let kept: Vec<HeaderValue> =
        headers.get_all(SET_COOKIE).iter().filter(|cookie| is_within(host, cookie)).cloned().collect();
    headers.remove(SET_COOKIE);
    headers.extend(kept.into_iter().map(|cookie| (SET_COOKIE, cookie)));
    // This header deletes the cookies of the whole registered domain.
    headers.remove("clear-site-data");
}

/// Checks each `Domain` attribute of a cookie (RFC 6265, section 5.2.3).
fn is_within(host: &str, cookie: &HeaderValue) -> bool {
    let text = String::from_utf8_lossy(cookie.as_bytes()).to_ascii_lowercase();
    let attributes = text.split(';').skip(1).filter_map(|attribute| attribute.split_once('='));
    let mut domains = attributes.filter(|(name, _)| name.trim() == "domain").map(|(_, value)| value.trim());
    let is_subdomain = |labels: &str| {
        labels.ends_with('.') && labels.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte))
    };
    domains.all(|domain| domain.is_empty() || domain == host || domain.strip_suffix(host).is_some_and(is_subdomain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_only_sets_cookies_for_its_own_hosts() {
        for (cookie, is_kept) in [
            ("domain=shop.test; Path=/", true),
            ("a=1; Domain=.pr.shop.test", true),
            ("a=1; Domain=api.pr.shop.test", true),
            ("a=1; Domain=shop.test", false),
            ("a=1; Domain=otherpr.shop.test", false),
            ("a=1; Domain=pr.shop.test;\tdOMAIN = .shop.test", false),
        ] {
            let mut headers = HeaderMap::from_iter([(SET_COOKIE, HeaderValue::from_static(cookie))]);
            keep_cookies_within("pr.shop.test", &mut headers);
            assert_eq!(headers.contains_key(SET_COOKIE), is_kept, "{cookie}");
        }
    }
}
