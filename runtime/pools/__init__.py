"""KV pools: how a rank's KV memory is laid out, and which bytes go where on a decode rank.

* One rank: ``layout`` describes its memory, and ``pool`` holds it. ``adoption`` and ``axes`` find
  the layout in an engine's tensors.
* Two ranks: ``matching`` checks that their layouts fit, ``share`` and ``page_sizes`` say what is
  copied of one page, and ``plan`` turns pages into byte ranges.
* One request: ``page_list`` holds its pages, ``aux_row`` its metadata, and ``published`` checks
  that arriving bytes stay within them.
"""
