use super::*;

/// All callers may be cancelled before a lookup ends. If nothing polled it any more, it would keep the lock of the
/// search for placement's leader, and block every timestamp and watch of the gateway until the next lookup of the
/// same gap.
#[tokio::test(start_paused = true)]
async fn an_abandoned_lookup_does_not_block_the_search_for_placements_leader() {
    let placement = PlacementClient::new(Vec::new());
    let routes = Routes::new(Arc::clone(&placement), 16);
    let position = KeyPosition::At(Bytes::from_static(b"k"));
    let soon = Instant::now() + LOOKUP_TIMEOUT / 10;
    assert!(routes.find(&position, soon).await.is_err(), "there is no placement");
    let found = placement.leader(Instant::now() + 2 * LOOKUP_TIMEOUT).await;
    let error = found.expect_err("there is no placement").to_string();
    assert!(error.contains("no placement address is configured"), "{error}");
}

#[test]
fn announced_routes_are_kept_up_to_the_limit_and_get_their_new_leaders() {
    let routes = Routes::new(PlacementClient::new(Vec::new()), 3);
    let route = |number: u8, leader| {
        let span = Span { start: vec![number], end: vec![number + 1] };
        let (range_id, epoch) = (RangeId(number.into()), rangedb_types::Epoch::default());
        Route::new(
            RangeDescriptor { range_id, span, epoch, replicas: vec![] },
            Some(NodeId(leader)),
        )
    };
    let known = || -> Vec<_> {
        let all = routes.cached_in(&Span::all());
        all.iter().map(|it| (it.descriptor.range_id.get(), it.leader().unwrap().get())).collect()
    };
    routes.apply_changes(vec![route(1, 7), route(2, 7), route(3, 7)]);
    assert_eq!(known(), [(1, 7), (2, 7), (3, 7)]);
    routes.apply_changes(vec![route(2, 8), route(4, 8)]);
    assert_eq!(known(), [(1, 7), (2, 8), (3, 7)]);
}

#[tokio::test(start_paused = true)]
async fn a_caller_asks_placement_itself_if_a_shared_lookup_has_missed_its_key() {
    let routes = Routes::new(PlacementClient::new(Vec::new()), 16);
    let of_another_caller = async { Ok(Bytes::from("x")..Bytes::new()) };
    routes.lookups.lock().insert((Vec::new(), false), of_another_caller.boxed().shared());
    let (position, deadline) = (KeyPosition::At("k".into()), Instant::now() + 2 * LOOKUP_TIMEOUT);
    let Err(error) = routes.find(&position, deadline).await else {
        panic!("there is no placement")
    };
    assert!(!error.to_string().contains("has no range"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_search_waits_until_placement_knows_of_a_split() {
    let routes = Routes::new(PlacementClient::new(Vec::new()), 16);
    let without_a_usable_route = async { Ok(Bytes::from("k")..Bytes::new()) };
    routes.lookups.lock().insert((Vec::new(), false), without_a_usable_route.boxed().shared());
    let position = KeyPosition::At("k".into());
    let mut search = routes.find(&position, Instant::now() + LOOKUP_TIMEOUT).boxed();
    assert!((&mut search).now_or_never().is_none());
    let (range_id, epoch) = (RangeId(2), rangedb_types::Epoch::default());
    routes.insert(RangeDescriptor { range_id, span: Span::all(), epoch, replicas: vec![] }, None);
    assert_eq!(search.await.unwrap().descriptor.range_id, range_id);
}
