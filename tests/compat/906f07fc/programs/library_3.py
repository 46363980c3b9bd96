from kvpoll import sim

result = sim.run("sglang-24772", profile="before-sglang-24772", seed=0)
assert not result.holds and result.violations[0].invariant == "S3"

small = sim.shrink(result)
assert small.after.requests == 1
small.save("regression.toml")

found = sim.explore("one-room-small", profile="before-sglang-24772", states=2000)
print(found.counterexamples[0].violation, *found.counterexamples[0].steps, sep="\n")
