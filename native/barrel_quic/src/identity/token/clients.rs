//! The clients that tokens have admitted to this node. A client is not a member, so the directory
//! has no record of it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Grant;
use crate::util::log_limit::{LogLimiter, NOTICE};

/// The most tokens whose last use is kept. Operators may make a new token for each session.
const MAX_TOKENS: usize = 256;

/// A token and a host are logged once in this time, because a health check may be a client.
const LOG_WINDOW: Duration = Duration::from_secs(600);

/// One admission of a client.
#[derive(Clone, Debug)]
pub struct ClientUse {
    /// The grant of its token.
    pub grant: Arc<Grant>,
    /// The address of the client.
    pub address: SocketAddr,
    /// Seconds since 1970.
    pub time: u64,
}

/// The last use of each token by a client.
#[derive(Debug)]
pub struct Clients {
    /// Guards the uses, oldest first.
    uses: Mutex<VecDeque<ClientUse>>,
    /// Guards the rate limit. It is not that of refusals, which any host can exhaust.
    reports: Mutex<LogLimiter>,
}

impl Clients {
    pub(super) fn new() -> Self {
        Self {
            uses: Mutex::default(),
            reports: Mutex::new(LogLimiter::new(LOG_WINDOW, MAX_TOKENS)),
        }
    }

    /// Records and logs a use. `now` is monotonic.
    pub(crate) fn record(&self, now: Duration, used: ClientUse) {
        let id = used.grant.id();
        let key = format!("{id} {}", used.address.ip());
        let admitted = self.reports.lock().admit(now, &key);
        if let Some(suppressed) = admitted {
            tracing::info!(
                target: NOTICE,
                token = %id,
                label = used.grant.terms().label.as_str(),
                address = %used.address,
                suppressed,
                "a client has connected"
            );
        }
        let mut uses = self.uses.lock();
        uses.retain(|earlier| earlier.grant != used.grant);
        if uses.len() == MAX_TOKENS {
            uses.pop_front();
        }
        uses.push_back(used);
    }

    /// The last use of each token, oldest first.
    pub fn last_uses(&self) -> Vec<ClientUse> {
        self.uses.lock().iter().cloned().collect()
    }
}
