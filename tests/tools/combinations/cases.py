"""The kinds of request. Each takes a ``Client``, and returns what must be equal to a single
server's result.
"""

import json
from collections import defaultdict

import requests
from tools.day.fleet import at_once

from kvpoll.harness.servers.server import Refused, prompt

COUNT = 5
POOL_TOKENS = 1024
"""The KV cache of each rank."""

CHAT_TEMPLATE = "{% for each in messages %}w4 {{ each.content }} {% endfor %}w4"
"""The tokens of a turn and its answer are a prefix of the next turn."""

SAMPLES = {"temperature": 1, "top_k": 1}
"""vLLM refuses several samples at temperature 0."""


def words(length, seed):
    return " ".join(f"w{each}" for each in prompt(length, seed))


class Client:
    """Sends the requests of one case. text: a prompt that no other case has."""

    def __init__(self, url, case, limit_s):
        self.url, self.text, self.limit_s = url, words(70, case), limit_s

    def post(self, route, **body):
        """The events of a stream, or a list with the one response. Raises Refused."""
        try:
            body = {"model": "tiny", "temperature": 0} | body
            answer = requests.post(f"{self.url}/v1/{route}", json=body, timeout=self.limit_s)
        except requests.RequestException as error:
            raise Refused(f"no answer: {type(error).__name__}") from None
        if not answer.ok:
            raise Refused(f"HTTP {answer.status_code}: {answer.text[:400]}")
        events = [
            json.loads(line[5:]) for line in answer.text.splitlines() if line.startswith("data: {")
        ]
        if errors := [each["error"] for each in events if each.get("error")]:
            raise Refused(f"an error in the stream: {errors[0]}")
        return events if body.get("stream") else [answer.json()]

    def complete(self, **more):
        return self.post("completions", **{"prompt": self.text, "max_tokens": COUNT} | more)

    def chat(self, *turns, **more):
        turns = enumerate(turns or [self.text])
        messages = [{"role": ("user", "assistant")[at % 2], "content": each} for at, each in turns]
        return self.post("chat/completions", **{"messages": messages, "max_tokens": COUNT} | more)

    def respond(self, **more):
        return self.post("responses", input=self.text, max_output_tokens=16, **more)


def texts(events):
    """The text of each choice."""
    found = defaultdict(str)
    for choice in (each for event in events for each in event["choices"]):
        message = choice.get("message") or choice.get("delta") or {}
        found[choice["index"]] += choice.get("text") or message.get("content") or ""
    return [found[index] for index in sorted(found)]


def with_usage(events):
    return [
        texts(events),
        *(events[-1]["usage"][f"{part}_tokens"] for part in ("prompt", "completion")),
    ]


def top_logprobs(client):
    [answer] = client.chat(logprobs=True, top_logprobs=3)
    return [
        [each["logprob"] for each in token["top_logprobs"]]
        for token in answer["choices"][0]["logprobs"]["content"]
    ]


def stopped(client):
    """The second request stops at the one token that prefill generates, and finds its prompt in the
    caches.
    """
    [text] = texts(client.complete())
    [answer] = client.complete(stop=[text.split()[0]])
    return [texts([answer]), answer["choices"][0]["finish_reason"]]


def next_turn(client, turns, count=COUNT):
    return [*turns, *texts(client.chat(*turns, max_tokens=count)), words(9, len(turns))]


def conversation(client):
    """The first answer is long enough to fill a page that only decode has computed."""
    return next_turn(client, next_turn(client, next_turn(client, [client.text], 28)))[1:]


def resumed_conversations(client):
    """Between two turns, other prompts fill the KV caches of two DP ranks. Only a host cache can
    keep the first.
    """
    begun = at_once(lambda seed: next_turn(client, [words(92, seed)]), range(4))
    for batch in range(5):
        at_once(
            lambda seed: client.complete(prompt=words(POOL_TOKENS // 3, seed), max_tokens=2),
            [batch, 9 - batch],
        )
    return at_once(lambda turns: next_turn(client, turns)[1:], begun * 2)


CASES = {
    "Completion": lambda client: with_usage(client.complete()),
    "Streamed completion": lambda client: texts(client.complete(stream=True)),
    "Chat": lambda client: with_usage(client.chat()),
    "Streamed chat": lambda client: with_usage(client.chat(stream=True, stream_options={"include_usage": True})),
    "Chat of three turns": conversation,
    "Prompt of one token": lambda client: texts(client.complete(prompt="w77")),
    "Prompt of several full chunks": lambda client: texts(client.complete(prompt=words(256, 0))),
    "Answer of one token": lambda client: texts(client.complete(max_tokens=1)),
    "Stop at the first token": stopped,
    "Penalties": lambda client: texts(client.complete(frequency_penalty=1, repetition_penalty=1.3, min_tokens=3)),
    "Top logprobs": top_logprobs,
    "Structured output": lambda client: texts(client.chat(regex=(form := "(w1[0-9]){3}"), structured_outputs={"regex": form})),
    "List of prompts": lambda client: texts(client.complete(prompt=[client.text, words(40, 1), words(70, 2)])),
    "Prompt of token IDs": lambda client: texts(client.complete(prompt=prompt(63))),
    "Echo with logprobs": lambda client: client.complete(echo=True, logprobs=1)[0]["choices"][0]["logprobs"]["token_logprobs"],
    "Responses": lambda client: client.respond()[0]["output"][0]["content"][0]["text"],
    "Streamed responses": lambda client: "".join(each.get("delta", "") for each in client.respond(stream=True)),
    "Chat with n=3": lambda client: texts(client.chat(n=3, **SAMPLES)),
    "Streamed completion with n=2": lambda client: texts(client.complete(n=2, stream=True, **SAMPLES)),
    "List of prompts with n=2": lambda client: texts(client.complete(prompt=[client.text, words(40, 3)], n=2, **SAMPLES)),
    "Chats that resume after eviction": resumed_conversations,
}  # fmt: skip
