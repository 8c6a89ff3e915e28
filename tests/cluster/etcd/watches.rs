//! What a watch delivers, and how its stream answers requests.

use super::{events_of, expect_events, start};
use anyhow::{Result, ensure};
use rangedb_etcd::wire::watch_create_request::FilterType;
use rangedb_etcd::wire::watch_request::RequestUnion;
use rangedb_etcd::wire::{CompactionRequest, WatchCancelRequest, WatchCreateRequest};
use rangedb_tests::admin;
use rangedb_tests::etcd::{EtcdClient, STORE, delete_op, put_op, revision, watch_of};

#[tokio::test(flavor = "multi_thread")]
async fn etcd_watches_deliver_events_and_progress_and_refuse_as_etcd_does() -> Result<()> {
    let (cluster, client) = start(false).await?;
    admin::split_at(&cluster.client().await?, format!("{STORE}kw/m").as_bytes()).await?;
    options_select_the_events(&client).await?;
    ids_are_given_and_taken_back(&client).await?;
    a_watch_starts_in_the_past_or_the_future(&client).await?;
    a_large_revision_is_divided_only_on_request(&client).await?;
    cluster.finish(&[]).await
}

async fn options_select_the_events(client: &EtcdClient) -> Result<()> {
    client.put("w/a", "0").await?;
    let mut watches = client.watches().await?;
    let filtered =
        |it: FilterType| WatchCreateRequest { filters: vec![it.into()], ..watch_of("w/") };
    for watch in [
        WatchCreateRequest { prev_kv: true, ..watch_of("w/") },
        filtered(FilterType::Noput),
        filtered(FilterType::Nodelete),
        WatchCreateRequest { key: "w/z".into(), ..Default::default() },
        watch_of("quiet/"),
    ] {
        ensure!(watches.create(watch).await?.created);
    }
    let both = client.write(vec![put_op("w/z", "1", 0), put_op("w/a", "1", 0)]).await?;
    let gone = client.write(vec![delete_op("w/")]).await?;
    let responses = watches.until_progress().await?;
    let all = [("w/a=1(0)", both), ("w/z=1", both), ("-w/a(1)", gone), ("-w/z(1)", gone)];
    expect_events(&responses, 0, &all)?;
    expect_events(&responses, 1, &[("-w/a", gone), ("-w/z", gone)])?;
    expect_events(&responses, 2, &[("w/a=1", both), ("w/z=1", both)])?;
    expect_events(&responses, 3, &[("w/z=1", both), ("-w/z", gone)])?;
    ensure!(responses.iter().all(|it| !it.events.is_empty()), "progress unasked: {responses:?}");

    // A consistent list of Kubernetes: progress reaches the header of any read.
    let read = revision(client.list("elsewhere", 0).await?.header);
    watches.request_progress();
    let progress = watches.response().await?;
    ensure!(progress.watch_id == -1 && revision(progress.header) >= read, "{progress:?}");

    watches.end_requests();
    let late = client.put("quiet/a", "1").await?;
    expect_events(&[watches.response().await?], 4, &[("quiet/a=1", late)])
}

async fn ids_are_given_and_taken_back(client: &EtcdClient) -> Result<()> {
    let mut watches = client.watches().await?;
    let with_id = |watch_id| WatchCreateRequest { watch_id, ..watch_of("id/") };
    for (chosen, given) in [(1, 1), (0, 0), (0, 2)] {
        ensure!(watches.create(with_id(chosen)).await?.watch_id == given);
    }
    for (watch, reason) in [
        (with_id(1), "mvcc: duplicate watch ID provided on the WatchStream"),
        (
            WatchCreateRequest { range_end: "a".into(), ..with_id(0) },
            "mvcc: watcher range is empty",
        ),
        (WatchCreateRequest { start_revision: -1, ..with_id(0) }, "has been compacted"),
        (watch_of(&"k".repeat(10_000)), "the key has 10000 bytes"),
    ] {
        let answer = watches.create(watch).await?;
        let is_refused = answer.created && answer.canceled && answer.watch_id == -1;
        ensure!(is_refused && answer.cancel_reason.contains(reason), "{answer:?}");
    }
    for watch_id in [77, 1] {
        watches.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }
    let cancelled = watches.response().await?;
    ensure!(cancelled.canceled && cancelled.watch_id == 1, "{cancelled:?}");
    client.put("id/a", "1").await?;
    let responses = watches.until_progress().await?;
    ensure!([0, 1, 2].map(|id| events_of(&responses, id).len()) == [1, 0, 1], "{responses:?}");
    ensure!(watches.create(with_id(1)).await?.watch_id == 1, "the id is free again");
    Ok(())
}

async fn a_watch_starts_in_the_past_or_the_future(client: &EtcdClient) -> Result<()> {
    let (first, second) = (client.put("t", "1").await?, client.put("t", "2").await?);
    let from = |start_revision| WatchCreateRequest { start_revision, ..watch_of("t") };
    let mut watches = client.watches().await?;
    watches.create(from(1)).await?;
    expect_events(&watches.until_progress().await?, 0, &[("t=1", first), ("t=2", second)])?;

    client.kv().compact(CompactionRequest { revision: second, physical: false }).await?;
    ensure!(!watches.create(from(first)).await?.canceled, "it is created first");
    let compacted = watches.response().await?;
    ensure!(compacted.canceled && compacted.compact_revision == second, "{compacted:?}");
    watches.create(from(second)).await?;
    expect_events(&watches.until_progress().await?, 2, &[("t=2", second)])?;

    // A fifth of a second from now.
    let start = revision(client.list("t", 0).await?.header) + 200 * 64;
    let mut watches = client.watches().await?;
    watches.create(from(start)).await?;
    let reached = loop {
        let written = client.put("t", "3").await?;
        if written >= start {
            break written;
        }
    };
    expect_events(&watches.until_progress().await?, 0, &[("t=3", reached)])
}

async fn a_large_revision_is_divided_only_on_request(client: &EtcdClient) -> Result<()> {
    let value = "v".repeat(900 << 10);
    for key in ["big/1", "big/2", "big/3"] {
        client.put(key, &value).await?;
    }
    let mut watches = client.watches().await?;
    for fragment in [false, true] {
        watches.create(WatchCreateRequest { fragment, prev_kv: true, ..watch_of("big/") }).await?;
    }
    client.write(vec![delete_op("big/")]).await?;
    let responses = watches.until_progress().await?;
    let shape = |id| -> Vec<_> {
        let own = responses.iter().filter(|it| it.watch_id == id);
        own.map(|it| (it.events.len(), it.fragment)).collect()
    };
    let shapes = (shape(0), shape(1));
    ensure!(shapes == (vec![(3, false)], vec![(2, true), (1, false)]), "{shapes:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_watches_outlast_slow_clients_and_are_limited_in_number() -> Result<()> {
    let (cluster, client) = start(false).await?;
    let mut idle = client.watches().await?;
    let created =
        idle.create(WatchCreateRequest { progress_notify: true, ..watch_of("idle") }).await?;

    // Much more than the queue of a watch and the buffers of its connection hold.
    let (mut slow, value) = (client.watches().await?, "v".repeat(1 << 20));
    slow.create(watch_of("slow")).await?;
    let mut written = Vec::new();
    for _ in 0..24 {
        written.push(client.put("slow", &value).await?);
    }
    let events = slow.until_progress().await?.into_iter().flat_map(|it| it.events);
    let delivered: Vec<_> = events.map(|it| it.kv.unwrap_or_default().mod_revision).collect();
    ensure!(delivered == written, "{delivered:?} are not {written:?}");

    // Long keys need more memory, so that fewer watches reach the limit.
    let (mut many, mut count) = (client.watches().await?, 0);
    let refused = loop {
        match many.create(watch_of(&"k".repeat(4000))).await? {
            answer if answer.canceled => break answer,
            _ => count += 1,
        }
        ensure!(count < 2000, "watches are not limited");
    };
    ensure!(count > 500 && refused.cancel_reason.contains("memory_limit"), "{count}: {refused:?}");
    client.put("other", "calls go on").await?;
    drop(many);

    let notified = idle.response().await?;
    let is_progress = notified.watch_id == 0 && notified.events.is_empty() && !notified.canceled;
    ensure!(is_progress && revision(notified.header) > revision(created.header), "{notified:?}");
    cluster.finish(&[]).await
}
