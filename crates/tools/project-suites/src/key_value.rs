//! The requests and the tests that all key/value stores share.

mod check;

use std::{collections::BTreeSet, rc::Rc};

use project::Operation;
use protocol::NodeId;

use crate::{
    token::Draws,
    world::{Load, World, millis, seconds},
};

/// The world of a key/value store.
pub(crate) type Store = World<Operation>;

/// The number of clients in a test with a load.
pub(crate) const CLIENTS: usize = 4;

pub(crate) fn get(key: &str) -> Operation {
    Operation::Get { key: key.to_owned() }
}

pub(crate) fn put(key: &str, value: String) -> Operation {
    Operation::Put { key: key.to_owned(), value }
}

pub(crate) fn append(key: &str, value: String) -> Operation {
    Operation::Append { key: key.to_owned(), value }
}

/// Returns the keys `k0`, `k1` and so on.
pub(crate) fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("k{number}")).collect()
}

/// Returns a load of gets and appends, with a few puts that keep the values short.
pub(crate) fn mixed_load(keys: Vec<String>) -> Load<Operation> {
    Rc::new(move |draws: &mut Draws| {
        let key = draws.rng.pick(&keys);
        match draws.rng.below(100) {
            0..45 => get(&key),
            45..96 => append(&key, draws.token()),
            _ => put(&key, draws.token()),
        }
    })
}

/// The steps that tests are made of.
impl Store {
    /// Has an idle client append a new token to `key`.
    pub(crate) fn append(&mut self, client: NodeId, key: &str) {
        let token = self.draws.token();
        self.perform(client, append(key, token));
    }

    /// Starts new clients that read and write a few keys while time passes.
    pub(crate) fn start_clients(&mut self) -> Vec<NodeId> {
        let clients = self.add_clients(CLIENTS);
        self.start_load(&clients, &mixed_load(keys(3)));
        self.expect_progress(&clients);
        clients
    }

    /// Lets a new client append to `key` while no reply of the `servers` reaches it. So the append takes effect,
    /// but the client must try again. Returns the operation, which is answered after the next `heal`.
    pub(crate) fn append_without_reply(&mut self, servers: &[NodeId], key: &str) -> usize {
        // The first operation opens the connection on which the second one travels.
        let client = self.add_client();
        self.append(client, key);
        self.begin_append_without_reply(client, servers, key)
    }

    /// Like [`append_without_reply`](Self::append_without_reply), for an idle client that has used `key` before.
    pub(crate) fn begin_append_without_reply(
        &mut self,
        client: NodeId,
        servers: &[NodeId],
        key: &str,
    ) -> usize {
        self.cut_one_way(servers, &[client]);
        let token = self.draws.token();
        let operation = self.begin(client, append(key, token));
        self.pass(millis(500));

        self.separate(servers, &[client]);
        self.reset_connections(servers, &[client]);
        operation
    }

    /// Ends all faults and loads. Then new clients read each key that the run has used.
    pub(crate) fn finish(&mut self) {
        self.repair();
        self.stop_loads();
        self.read_all_keys();
    }

    /// Has new clients read each key that the run has used.
    pub(crate) fn read_all_keys(&mut self) {
        let keys: BTreeSet<_> = self.history().iter().map(|entry| entry.request.key()).collect();
        let gets: Vec<_> = keys.into_iter().map(get).collect();
        let readers = self.add_clients(gets.len().min(CLIENTS));
        self.perform_all(&readers, gets);
    }
}

pub(crate) fn one_client_reads_what_it_has_written(world: &mut Store) {
    let client = world.add_client();
    for key in keys(2) {
        world.perform(client, get(&key));
        for write in [append, append, put, append, put] {
            let token = world.draws.token();
            world.perform(client, write(&key, token));
            world.perform(client, get(&key));
        }
    }
    world.finish();
}

pub(crate) fn clients_see_the_writes_of_each_other(world: &mut Store) {
    world.start_clients();
    world.pass(seconds(4));
    world.finish();
}

pub(crate) fn writes_count_once_on_a_lossy_network(world: &mut Store) {
    let clients = world.start_clients();
    world.set_lossy(true);
    world.pass(seconds(15));
    world.expect_progress(&clients);

    // The copies that the network still has must not count either.
    world.set_lossy(false);
    world.pass(seconds(3));
    world.finish();
}
