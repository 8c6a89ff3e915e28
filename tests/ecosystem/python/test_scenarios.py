"""The scenarios that all clients share, with both clients of the installed package."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from rangedb import AsyncClient, Client
from scenarios import SCENARIOS, Scenario, run_blocking

LIMIT = 120


@pytest.fixture(scope="module")
def outcomes(database):
    """The exception of each scenario, or `None`. They run concurrently, because some wait for an expiry."""

    async def run_all(threads):
        # Closing the clients also ends the scenarios that hang.
        with Client(database.address) as blocking:
            async with AsyncClient(database.address) as client:
                work = {}
                for scenario in SCENARIOS:
                    name, steps = scenario["name"], scenario["steps"]
                    in_thread = threads.submit(run_blocking, Scenario(blocking).run(steps))
                    work["Client", name] = asyncio.wrap_future(in_thread)
                    work["AsyncClient", name] = asyncio.create_task(Scenario(client).run(steps))
                await asyncio.wait(work.values(), timeout=LIMIT)
                return {key: it.exception() if it.done() else TimeoutError() for key, it in work.items()}

    with ThreadPoolExecutor(len(SCENARIOS)) as threads:
        return asyncio.run(run_all(threads))


@pytest.mark.parametrize("name", [scenario["name"] for scenario in SCENARIOS])
@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_scenario(outcomes, kind, name):
    if error := outcomes[kind, name]:
        raise error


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
