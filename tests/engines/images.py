"""A tiny random model that sees images, and chats with one. BLIP-2, because vLLM runs it without torchvision."""

import asyncio
import base64
import io

import transformers as hf
from PIL import Image

from kvpoll.staging.servers.model import make
from kvpoll.staging.servers.server import WORDS

IMAGE_TOKENS = 64
SMALL = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 1}
STRONG = {"initializer_range": 0.2}


def make_seeing(folder):
    """The usual tiny model, with an image encoder before it."""
    make(folder)
    tokenizer = hf.AutoTokenizer.from_pretrained(folder)
    config = hf.Blip2Config(
        vision_config=SMALL | STRONG | {"image_size": 32, "patch_size": 8}, qformer_config=SMALL | STRONG,
        text_config=hf.AutoConfig.from_pretrained(folder, vocab_size=WORDS + 1).to_dict(),
        num_query_tokens=IMAGE_TOKENS, image_token_index=WORDS, **STRONG,
    )  # fmt: skip
    hf.Blip2ForConditionalGeneration(config).save_pretrained(folder)
    pictures = hf.BlipImageProcessorPil(size={"height": 32, "width": 32})
    processor = hf.Blip2Processor(pictures, tokenizer, num_query_tokens=IMAGE_TOKENS)
    processor.chat_template = "{% for part in messages[0].content %}{{ part.text }}{% endfor %}"
    processor.save_pretrained(folder)


def chat(server, colour, count, **more):
    """vLLM's response to three words and an image of one colour. Every colour gives the same prompt tokens."""
    Image.new("RGB", (32, 32), colour).save(png := io.BytesIO(), "PNG")
    url = f"data:image/png;base64,{base64.b64encode(png.getvalue()).decode()}"
    content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": "w7 w8 w9"}]
    body = {"model": "tiny", "messages": [{"role": "user", "content": content}], "max_tokens": count, "temperature": 0}
    return asyncio.run(server.post("/v1/chat/completions", body | {"return_token_ids": True} | more))
