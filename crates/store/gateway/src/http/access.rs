//! Decides whether a request is admitted, and which keys it may touch.
//!
//! A browser sends requests for any page that it shows, also to loopback and with a saved password.
//! It names that page in `Origin`. With DNS rebinding the page has the server's own origin, and
//! only `Host` shows the attacker's domain.

use std::{net::IpAddr, sync::Arc};

use axum::http::{HeaderMap, StatusCode, header, uri::Authority};
use base64::{Engine, engine::general_purpose::STANDARD};
use datastore::MAX_KEY;

use super::error::Error;
use crate::{
    budget::Account,
    shared::{Endpoints, Shared},
    users::{Keys, Login, Permissions, Role, Users},
};

/// The sender of an admitted request, and its way to the store.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) shared: Arc<Shared>,
    pub(super) account: Arc<Account>,
    login: Option<Login>,
}

impl Caller {
    /// Admits a request, unless it comes from a foreign web page, lacks a needed login, or finds the
    /// port full.
    pub(super) fn admit(
        shared: &Arc<Shared>,
        headers: &HeaderMap,
        endpoints: Endpoints,
        account: &Arc<Account>,
    ) -> Result<Self, Error> {
        check_web_page(headers, endpoints, &shared.users)?;

        let caller = Self {
            shared: Arc::clone(shared),
            account: Arc::clone(account),
            login: login(headers),
        };
        caller.permissions()?;
        account.set_user(shared.users.name(caller.login.as_ref())).map_err(Error::unavailable)?;
        Ok(caller)
    }

    fn permissions(&self) -> Result<Arc<Permissions>, Error> {
        let message = match self.login {
            Some(_) => "there is no user with this name and password: see the server's --users",
            None => "a login is needed, as in curl -u NAME:PASSWORD; see `synod user add`",
        };
        let permissions = self.shared.users.permissions(self.login.as_ref());
        permissions.ok_or_else(|| Error::new(StatusCode::UNAUTHORIZED, message))
    }

    /// Returns the permissions of the user, if it now has `role`.
    pub(super) fn require(&self, role: Role) -> Result<Arc<Permissions>, Error> {
        let permissions = self.permissions()?;
        if permissions.role < role {
            let own = permissions.role;
            return Err(forbidden(&format!(
                "this user may only {own}: log in as one with the role {role}"
            )));
        }
        Ok(permissions)
    }

    /// Checks that `key` is valid, and that the user now has `role` for all keys with that prefix.
    pub(super) fn check(&self, role: Role, key: &[u8]) -> Result<(), Error> {
        let permissions = self.require(role)?;
        if let Keys::Under(prefixes) = &permissions.keys
            && !permissions.covers(key)
        {
            return Err(forbidden(&match &prefixes[..] {
                [] => {
                    "this user has only empty prefixes, which match no key: see --users".to_owned()
                }
                _ => format!("this user may only use keys under `{}`", prefixes.join("` or `")),
            }));
        }
        if key.len() > MAX_KEY {
            return Err(Error::bad_request(format!("a key may have at most {MAX_KEY} bytes")));
        }
        Ok(())
    }

    pub(super) async fn client(&self) -> Result<&cluster::Client, Error> {
        let store = self.shared.store.as_ref().expect("the routes of keys exist only with a store");
        store.client().await.map_err(Error::unavailable)
    }
}

/// Fails if a browser may have sent the request for a page of another site.
fn check_web_page(headers: &HeaderMap, endpoints: Endpoints, users: &Users) -> Result<(), Error> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = text("host");
    let origin = text("origin");

    // A request for an image or a script has no `Origin`. Following a link is harmless.
    let is_embedded = matches!(text("sec-fetch-site"), Some("cross-site" | "same-site"))
        && text("sec-fetch-dest") != Some("document");
    if is_embedded || origin.is_some_and(|origin| !is_own_origin(origin, host)) {
        return Err(forbidden("the request comes from another site: send it from a program"));
    }

    // Without a login, only `Host` can stop DNS rebinding. The names of a public address are
    // unknown. There, only what a browser writes is checked.
    let is_loopback = endpoints.local.ip().to_canonical().is_loopback();
    let must_be_fixed = users.is_open() && (is_loopback || origin.is_some());
    if must_be_fixed && host.is_some_and(|host| !is_fixed_host(host)) {
        return Err(forbidden(
            "this host name could be a web page's: use localhost or an IP address, or give \
             the server --users",
        ));
    }
    Ok(())
}

/// Returns whether `origin`, such as `http://localhost:8080`, names the `host` of the request.
fn is_own_origin(origin: &str, host: Option<&str>) -> bool {
    let Some((_scheme, authority)) = origin.split_once("://") else { return false };
    host.is_some_and(|host| authority.eq_ignore_ascii_case(host))
}

fn forbidden(message: &str) -> Error {
    Error::new(StatusCode::FORBIDDEN, message)
}

/// Returns whether no DNS server decides which address `host` stands for.
fn is_fixed_host(host: &str) -> bool {
    let Ok(authority) = host.parse::<Authority>() else { return false };
    let name = authority.host().trim_matches(['[', ']']).to_ascii_lowercase();
    name == "localhost" || name.ends_with(".localhost") || name.parse::<IpAddr>().is_ok()
}

/// Decodes basic authentication (RFC 7617).
fn login(headers: &HeaderMap) -> Option<Login> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    Some(Login::new(&decoded[..colon], &decoded[colon + 1..]))
}
