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

/// Routes whose next lookup covers all keys, but finds no usable route.
fn behind_a_split(is_refresh: bool) -> Arc<Routes> {
    let routes = Routes::new(PlacementClient::new(Vec::new()), 16);
    let lookup = async { Ok(Bytes::new()..Bytes::new()) };
    routes.lookups.lock().insert((Vec::new(), is_refresh), lookup.boxed().shared());
    routes
}

fn announce(routes: &Routes, range_id: RangeId) {
    let epoch = rangedb_types::Epoch::default();
    routes.insert(RangeDescriptor { range_id, span: Span::all(), epoch, replicas: vec![] }, None);
}

#[tokio::test(start_paused = true)]
async fn a_search_waits_until_placement_knows_of_a_split() {
    for position in [KeyPosition::At("k".into()), KeyPosition::Below("k".into())] {
        let routes = behind_a_split(false);
        let mut search = routes.find(&position, Instant::now() + LOOKUP_TIMEOUT).boxed();
        assert!((&mut search).now_or_never().is_none());
        announce(&routes, RangeId(2));
        assert_eq!(search.await.unwrap().descriptor.range_id, RangeId(2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_search_by_id_waits_until_placement_knows_of_a_split() {
    let routes = behind_a_split(true);
    let mut search = routes.find_range(RangeId(2), Instant::now() + LOOKUP_TIMEOUT).boxed();
    assert!((&mut search).now_or_never().is_none());
    announce(&routes, RangeId(2));
    assert_eq!(search.await.unwrap().unwrap().descriptor.range_id, RangeId(2));
}

#[tokio::test(start_paused = true)]
async fn a_shared_lookup_that_covers_the_key_is_not_repeated_at_once() {
    let (routes, position) = (behind_a_split(false), KeyPosition::At("k".into()));
    let found = routes.try_find(&position, Instant::now() + LOOKUP_TIMEOUT).now_or_never();
    assert!(matches!(found, Some(Ok(None))));
}
