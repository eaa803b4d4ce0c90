//! Each fault begins and ends, also when it overlaps another.

use std::{
    slice,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::FutureExt;
use net::{Addr, Freshness, Listener, NameServer};
use protocol::Rng;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};
use virtual_hardware::{Condition, Fault, Hardware, Machine, Volume};

const SECOND: Duration = Duration::from_secs(1);

/// The machine `a`, which has a volume, and `b`, which listens.
struct Pair {
    hardware: Hardware,
    a: Arc<Machine>,
    listener: Box<dyn Listener>,
}

impl Pair {
    async fn on(hardware: Hardware) -> Self {
        let mut rng = Rng::new(0);
        let a = hardware.add_machine("a", &mut rng);
        a.insert_volume(Volume::empty(rng.fork(1)));
        let b = hardware.add_machine("b", &mut rng);
        let listener = b.network().listen(&addr()).await.unwrap();
        Self { hardware, a, listener }
    }

    /// Returns whether `a` has the right time, can write a file, finds `b` and gets 10 kB there in a second.
    async fn works(&mut self) -> bool {
        let disk = self.a.volume().unwrap().disk("");
        let can_write = wal::directory::write_atomically(&*disk, "file", &[0; 10_000]).is_ok();

        let network = self.a.network();
        let send = async {
            let addrs = network.resolve(&addr(), Freshness::RequireFresh).await.ok()?;
            let mut stream = network.connect(addrs.first()?).await.ok()?;
            stream.write_all(&[0; 10_000]).await.ok()?;
            stream.flush().await.ok()
        };
        let receive = async {
            // Accepting fails at random, and earlier checks may have left broken connections.
            loop {
                if let Ok(mut stream) = self.listener.accept().await
                    && stream.read_exact(&mut [0; 10_000]).await.is_ok()
                {
                    break;
                }
            }
        };
        let has_arrived = timeout(SECOND, async { tokio::join!(send, receive) }).await.is_ok();

        can_write && has_arrived && self.a.time_of_day() == SystemTime::now()
    }
}

fn addr() -> Addr {
    "b:1".into()
}

fn faults() -> Vec<Fault> {
    let a = || "a".to_owned();
    let b = || "b".to_owned();
    let failing = NameServer { delay: Duration::ZERO, is_failing: true };
    vec![
        Fault::Cut { from: a(), to: b() },
        Fault::Isolation { machine: b() },
        Fault::Latency { from: a(), to: b(), latency: SECOND },
        Fault::PacketLimit { from: a(), to: b(), max_bytes: 100 },
        Fault::NameServer { machine: a(), server: failing },
        Fault::Name { name: addr(), addrs: Vec::new(), seen_by: None },
        Fault::Name { name: addr(), addrs: Vec::new(), seen_by: Some(a()) },
        Fault::Disk { machine: a(), condition: Condition::Unwritable },
        Fault::WrongClock { machine: a(), seconds: -30 },
    ]
}

#[virtual_time::test]
async fn fault_that_has_begun_twice_lasts_until_its_second_end() {
    for fault in faults() {
        let mut pair = Pair::on(Hardware::default()).await;
        let fault = slice::from_ref(&fault);
        pair.hardware.begin(fault);
        pair.hardware.begin(fault);

        for _ in 0..2 {
            assert!(!pair.works().await, "{fault:?} has no effect");
            pair.hardware.end(fault);
        }
        assert!(pair.works().await, "{fault:?} has not ended");
    }
}

#[virtual_time::test]
async fn fault_affects_a_later_machine_and_outlasts_a_power_cut() {
    for fault in faults() {
        let hardware = Hardware::default();
        hardware.begin(slice::from_ref(&fault));
        let mut pair = Pair::on(hardware).await;
        pair.a.cut_power();
        assert!(!pair.works().await, "{fault:?} has no effect");

        pair.hardware.repair();
        assert!(pair.works().await, "{fault:?} has not ended");
    }
}

#[virtual_time::test]
async fn faults_end_when_their_work_is_dropped() {
    let mut pair = Pair::on(Hardware::default()).await;
    let result = pair.hardware.during(&faults(), std::future::pending::<()>()).now_or_never();
    assert_eq!(result, None);
    assert!(pair.works().await);
}
