"""The scenarios that all clients share, with both clients of the installed package."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from rangedb import AsyncClient, Client
from scenarios import SCENARIOS, Proxy, Scenario, run_blocking

LIMIT = 120
CALL_LIMIT = 30
# Of a scenario whose calls did not happen to share a request.
RUNS_MAX = 30
PLAIN = {it["name"]: it["steps"] for it in SCENARIOS if not it.get("lossy")}
LOSSY = {it["name"]: it["steps"] for it in SCENARIOS if it.get("lossy")}


@pytest.fixture(scope="module")
def outcomes(database):
    """The exception of each scenario, or `None`. They run concurrently, because some wait for an expiry."""

    async def run_all(threads):
        # Closing the clients also ends the scenarios that hang.
        with Client(database.address) as blocking:
            async with AsyncClient(database.address) as client:
                work = {}
                for name, steps in PLAIN.items():
                    in_thread = threads.submit(run_blocking, Scenario(blocking).run(steps))
                    work["Client", name] = asyncio.wrap_future(in_thread)
                    work["AsyncClient", name] = asyncio.create_task(Scenario(client).run(steps))
                await asyncio.wait(work.values(), timeout=LIMIT)
                return {key: it.exception() if it.done() else TimeoutError() for key, it in work.items()}

    with ThreadPoolExecutor(len(PLAIN)) as threads:
        return asyncio.run(run_all(threads))


@pytest.mark.parametrize("name", PLAIN)
@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_scenario(outcomes, kind, name):
    if error := outcomes[kind, name]:
        raise error


@pytest.fixture(scope="module")
def proxy(database):
    with Proxy(database.address) as proxy:
        yield proxy


def run_with_losses(proxy, kind, steps):
    async def run_async():
        async with asyncio.timeout(LIMIT), AsyncClient(proxy.address, timeout=CALL_LIMIT) as client:
            await Scenario(client, proxy).run(steps)

    if kind == "AsyncClient":
        return asyncio.run(run_async())
    with Client(proxy.address, timeout=CALL_LIMIT) as client:
        run_blocking(Scenario(client, proxy).run(steps))


@pytest.mark.parametrize("name", LOSSY)
@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_scenario_with_losses(proxy, kind, name):
    for run in range(1, RUNS_MAX + 1):
        try:
            return run_with_losses(proxy, kind, LOSSY[name])
        except AssertionError as failed:
            if run == RUNS_MAX or "not shared:" not in str(failed):
                raise


@pytest.mark.parametrize(
    "step, failure",
    [
        ({"do": "get", "key": "a", "value": "1"}, "nothing was lost"),
        ({"do": "put", "key": "a", "value": "2"}, "not shared: put"),
    ],
)
def test_the_proxy_notices_that_nothing_was_lost_or_shared(proxy, step, failure):
    first = [{"do": "put", "key": "a", "value": "1"}, {"do": "lose", "answers": 1}]
    with pytest.raises(AssertionError, match=failure):
        run_with_losses(proxy, "AsyncClient", [*first, step, {"do": "lost", "shared": ["put"]}])


@pytest.mark.parametrize(
    "step, error",
    [
        ({"do": "fly"}, AttributeError),
        ({"do": "get", "key": "a", "value": None, "colour": "red"}, TypeError),
        ({"do": "get", "key": "a", "value": None, "error": "unheard_of"}, KeyError),
        ({"do": "get", "key": "a", "value": "1"}, AssertionError),
    ],
)
def test_the_runner_fails_on_unknown_steps_and_wrong_results(client, step, error):
    with pytest.raises(error):
        run_blocking(Scenario(client).run([step]))
