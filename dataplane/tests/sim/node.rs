//! A data node: one core on a simulated device. Its commands complete in random order.

use super::former_primary::FORMER_PRIMARY;
use super::*;
use crate::common::device::Device;
use ebb_store::{Geometry, Store, StoreIdentity, format_device};
use std::hash::Hash;

pub struct Node {
    pub device: Device,
    pub memory: Memory,
    pub core: Option<Core<Slot>>,
    /// Commands without a completion yet.
    pub in_flight: Vec<IoCommand<Slot>>,
    /// The end of its newest lease.
    pub lease_until: u64,
    /// Whether it is cut off from the metadata plane.
    pub cut_off: bool,
    /// When it starts again, if it is down.
    pub back_at: u64,
    /// Whether it asked for the map.
    pub refresh: bool,
    /// Wrong answers of the former primary since the core was started.
    pub damaged_answer_count: u64,
}

/// A device with an empty store.
pub fn new_device(n: u32, store_id: u128, setup: &Setup) -> Device {
    let mut device = Device::new(setup.device_bytes);
    let geometry = Geometry::for_device(setup.device_bytes).expect("large enough");
    let identity = StoreIdentity {
        cluster_id: CLUSTER,
        store_id,
        node_id: NodeId(n),
        core_id: CoreId(0),
        pg_count: setup.pg_count().into(),
    };
    format_device(&mut device, geometry, identity).expect("formats");
    device
}

impl Node {
    pub fn new(n: u32, setup: &Setup) -> Self {
        Self {
            device: new_device(n, n.into(), setup),
            memory: Memory::new(setup.pool_bytes),
            core: None,
            in_flight: Vec::new(),
            lease_until: 0,
            cut_off: false,
            back_at: 0,
            refresh: false,
            damaged_answer_count: 0,
        }
    }

    /// The device returns what was written, so only wrong answers may cause checksum errors.
    pub fn check_checksum_errors(&self) {
        let errors = self.core.as_ref().map_or(0, |core| core.stats.checksum_errors);
        assert!(errors <= self.damaged_answer_count, "{errors} of {}", self.damaged_answer_count);
    }

    /// Everything in memory is lost. The device keeps all durable data, and some of the rest.
    pub fn lose_power(&mut self, rng: &mut SmallRng, tally: &mut Tally) {
        self.check_checksum_errors();
        self.damaged_answer_count = 0;
        tally.dram_hits += self.core.take().map_or(0, |core| core.stats.dram_hits);
        for command in std::mem::take(&mut self.in_flight) {
            match command {
                IoCommand::Write { offset, buf, range, .. } => {
                    self.device.tear(offset, &buf.bytes()[range], rng);
                }
                IoCommand::WriteMeta { offset, bytes, .. } => self.device.tear(offset, &bytes, rng),
                // A real PUT may have arrived, and the leader finds it by its nonce. Not here.
                _ => continue,
            }
            tally.torn += 1;
        }
        self.device.crash(rng);
    }
}

impl World {
    pub fn node(&mut self, n: u32) -> &mut Node {
        self.nodes.get_mut(&n).expect("known")
    }

    /// Starts a node's core from what its device has.
    pub fn start(&mut self, n: u32) {
        let limits = self.setup.limits;
        let node = self.node(n);
        let store = Store::open(&mut node.device, CLUSTER).expect("recovers");
        let mut core = Core::new(store, key(), CLUSTER, limits, Box::new(node.memory.clone()));
        core.set_cluster_version(ebb_dataplane_protocol::ProtocolVersion::NEWEST);
        node.core = Some(core);
        if self.setup.has_former_primary {
            self.move_groups_from_former_primary(n);
        }
    }

    pub fn end_turn(&mut self, n: u32) {
        let now = self.now;
        if let Some(core) = &mut self.node(n).core {
            core.end_event_loop_turn(now);
            self.collect_commands(n);
        }
    }

    pub fn handle(&mut self, n: u32, event: CoreEvent<Slot>) {
        let now = self.now;
        if let Some(core) = &mut self.node(n).core {
            core.handle_event(now, event);
            self.collect_commands(n);
        }
    }

    fn collect_commands(&mut self, n: u32) {
        let Some(core) = &mut self.node(n).core else { return };
        let commands: Vec<IoCommand<Slot>> = core.drain_commands().collect();
        for command in commands {
            if let Some(hasher) = &mut self.commands {
                (n, format!("{command:?}")).hash(hasher);
            }
            match command {
                IoCommand::Reply(reply) => self.replied(reply),
                IoCommand::RefreshMap => self.node(n).refresh = true,
                IoCommand::Failed(why) => panic!("no device fails here: {why}"),
                IoCommand::Call(call) => self.call(n, call),
                // A sync covers the writes that were complete when it was requested.
                IoCommand::Sync { .. } => {
                    self.node(n).device.sync_all();
                    self.node(n).in_flight.push(command);
                }
                other => self.node(n).in_flight.push(other),
            }
        }
    }

    pub fn complete_a_command(&mut self, n: u32) {
        let count = self.nodes[&n].in_flight.len();
        if count > 0 {
            let i = self.rng.random_range(0..count);
            let command = self.node(n).in_flight.swap_remove(i);
            let completion = self.carry_out(n, command);
            self.handle(n, completion);
        }
    }

    fn carry_out(&mut self, n: u32, command: IoCommand<Slot>) -> CoreEvent<Slot> {
        let node = self.node(n);
        match command {
            IoCommand::Read { token, offset, mut buf, range } => {
                node.device.read(offset, &mut buf.bytes_mut()[range]);
                CoreEvent::Read { token, buf, ok: true }
            }
            IoCommand::Write { token, offset, buf, range } => {
                node.device.write(offset, &buf.bytes()[range], false);
                CoreEvent::Written { token, ok: true }
            }
            IoCommand::WriteMeta { token, offset, bytes, durable } => {
                node.device.write(offset, &bytes, durable);
                // Sometimes calls this optional function, as the reactor does, and sometimes not.
                if token.0.is_multiple_of(2)
                    && let Some(core) = &mut node.core
                {
                    core.try_start_next_journal_batch(token);
                }
                CoreEvent::Written { token, ok: true }
            }
            IoCommand::Sync { token } => CoreEvent::Written { token, ok: true },
            IoCommand::Job(request) => CoreEvent::Job(self.s3_call(n, request)),
            IoCommand::Call(call) if call.target_core == core(FORMER_PRIMARY) => {
                CoreEvent::Answer(self.ask_former_primary(n, call))
            }
            IoCommand::Call(call) => CoreEvent::Answer(links::without_link(call)),
            IoCommand::Reply(_) | IoCommand::RefreshMap | IoCommand::Failed(_) => unreachable!(),
        }
    }
}
