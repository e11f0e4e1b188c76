//! The poller of an Azure queue, against Azurite. The test takes the part of the servers.
//!
//! Each poll writes a report with messages and a checkpoint. Berth's servers turn the messages into events,
//! and pass the checkpoint to the next poll, which only then deletes those messages from the queue.

use std::collections::BTreeMap;
use std::fs;
use std::process::Stdio;

use anyhow::{Result, ensure};
use berth_transfer_spec::document;

use crate::support::{AzureAccount, Azurite, ObjectStore as _, Workspace, documents, exit, wait_for};

/// A queue, and the state that the servers keep for its job.
struct Queue<'a> {
    account: &'a AzureAccount,
    name: &'static str,
    workspace: Workspace,
    base64: bool,
    checkpoint: String,
    /// The data of the accepted events, by ID.
    events: BTreeMap<String, String>,
}

impl<'a> Queue<'a> {
    fn create(account: &'a AzureAccount, name: &'static str) -> Result<Queue<'a>> {
        account.request("PUT", name, &[], &[])?.ensure_success()?;
        let workspace = Workspace::new()?;
        workspace.connect("acme", &account.connection())?;
        Ok(Queue {
            account,
            name,
            workspace,
            base64: false,
            checkpoint: String::new(),
            events: BTreeMap::new(),
        })
    }

    fn send(&self, text: &str) -> Result<()> {
        let body = format!("<QueueMessage><MessageText>{text}</MessageText></QueueMessage>");
        let path = format!("{}/messages", self.name);
        self.account.request("POST", &path, &[], body.as_bytes())?.ensure_success().map(drop)
    }

    /// Returns whether the queue has no messages, not even hidden ones.
    fn is_empty(&self) -> Result<bool> {
        let metadata = self.account.get(&format!("{}?comp=metadata", self.name))?;
        Ok(metadata.header("x-ms-approximate-messages-count") == "0")
    }

    /// Returns a command that polls once, and writes its outputs to the file `report`.
    fn poller(&self) -> Result<std::process::Command> {
        let queue =
            document::Queue { location: format!("azqueue://acme/{}", self.name), base64: self.base64 };
        let mut command = self.workspace.command_for(&documents::queue_poll(queue, &self.checkpoint))?;
        command.env("BERTH_OUTPUT", self.workspace.write("report", "")?);
        Ok(command)
    }

    /// Polls once and accepts the report. Returns the log.
    fn poll(&mut self) -> Result<String> {
        let output = self.poller()?.output()?;
        let report = fs::read_to_string(self.workspace.path("report"))?;

        // The report must fit the limit on a task's outputs.
        ensure!(report.len() <= 64 << 10);
        for (name, value) in report.lines().filter_map(|line| line.split_once('=')) {
            match (name, value.split_once(' ')) {
                ("message", Some((id, data))) => drop(self.events.insert(id.to_owned(), data.to_owned())),
                _ => value.clone_into(&mut self.checkpoint),
            }
        }
        Ok(String::from_utf8(output.stderr)?)
    }

    /// Polls until the queue is empty, and returns the sorted data of all events.
    fn drain(&mut self) -> Result<Vec<String>> {
        wait_for("an empty queue", || self.poll().and_then(|_| self.is_empty()).ok()?.then_some(()))?;
        let mut events: Vec<String> = self.events.values().cloned().collect();
        events.sort();
        Ok(events)
    }
}

#[test]
fn deletes_a_message_only_after_its_event_was_accepted() -> Result<()> {
    let Some(azurite) = Azurite::start_queues()? else { return Ok(()) };
    let mut queue = Queue::create(azurite.account(), "orders")?;
    queue.workspace.test_connection("acme")?.expect(exit::OK, "")?;

    // Twenty rounds send four messages each. They sort by their prefix, and grow to just under the limit of
    // 4,096 bytes.
    let sent: Vec<String> = (0..80).map(|n| format!("{n:02}{}", "x".repeat(n * 50))).collect();
    for (round, messages) in sent.chunks(4).enumerate() {
        messages.iter().try_for_each(|text| queue.send(text))?;
        // Lose a report, or kill the poller after it has had some time to delete and to receive.
        let mut child = queue.poller()?.stderr(Stdio::null()).spawn()?;
        if round % 4 > 0 {
            // This request only serves as a short delay.
            queue.is_empty()?;
            child.kill()?;
        }
        child.wait()?;
        queue.poll()?;
    }
    ensure!(queue.drain()? == sent);
    Ok(())
}

#[test]
fn decodes_base64_and_moves_unusable_messages_to_the_poison_queue() -> Result<()> {
    let Some(azurite) = Azurite::start_queues()? else { return Ok(()) };
    let mut queue = Queue::create(azurite.account(), "orders")?;
    queue.base64 = true;

    // In order: 6,000 bytes where 4,096 are allowed, invalid Base64, invalid UTF-8, and a NUL character.
    let unusable = ["eHh4".repeat(2000), "a &lt; b &amp; c".to_owned(), "/w==".to_owned(), "AA==".to_owned()];
    unusable.iter().try_for_each(|text| queue.send(text))?;

    // This is valid JSON with a line break, which becomes a space.
    queue.send("ewoiw6kiOiAxfQ==")?;
    let log = queue.poll()?;
    for expected in ["moved 4 messages to azqueue://acme/orders-poison", "has 6000 bytes", "is not Base64"] {
        ensure!(log.contains(expected), "{log}");
    }
    ensure!(queue.drain()? == ["{ \"é\": 1}"]);
    let poisoned = queue.account.get("orders-poison/messages?peekonly=true&numofmessages=32")?.text();
    ensure!(unusable.iter().all(|text| poisoned.contains(&format!(">{text}<"))), "{poisoned}");
    queue.name = "missing";
    ensure!(queue.poll()?.contains("azqueue://acme/missing does not exist"));
    Ok(())
}

#[test]
fn moves_a_message_that_the_servers_rejected_to_the_poison_queue() -> Result<()> {
    let Some(azurite) = Azurite::start_queues()? else { return Ok(()) };
    let mut queue = Queue::create(azurite.account(), "orders")?;
    ["first", "old secret"].iter().try_for_each(|text| queue.send(text))?;
    queue.poll()?;

    // The servers reject a message that contains a secret by appending its ID to the checkpoint.
    let rejected = queue.events.iter().filter(|(_, data)| *data == "old secret").map(|(id, _)| id.clone());
    let id: String = rejected.collect();
    ensure!(queue.events.remove(&id).is_some());
    queue.checkpoint = format!("{} {id}", queue.checkpoint);
    // The checkpoint is replaced while the rejected message is still hidden.
    queue.send("second")?;
    ensure!(queue.drain()? == ["first", "second"]);
    let poisoned = queue.account.get("orders-poison/messages?peekonly=true")?.text();
    ensure!(poisoned.contains(">old secret<"), "{poisoned}");
    Ok(())
}
