"""Loads a language model from a directory, and continues the text of each POST request."""

import argparse
import http.server
import pathlib

from transformers import AutoModelForCausalLM, AutoTokenizer


def load(directory):
    """Returns a function that continues a text. Exits unless the directory has every weight of the model."""
    tokenizer = AutoTokenizer.from_pretrained(directory)
    model, info = AutoModelForCausalLM.from_pretrained(directory, output_loading_info=True)
    if info["missing_keys"]:
        raise SystemExit(f"{directory} lacks the weights {sorted(info['missing_keys'])}")

    def complete(text):
        inputs = tokenizer(text, return_tensors="pt")
        [tokens] = model.generate(**inputs, max_new_tokens=12, do_sample=False, pad_token_id=tokenizer.eos_token_id)
        return tokenizer.decode(tokens, skip_special_tokens=True)

    return complete


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=pathlib.Path)
    parser.add_argument("--port", type=int, default=8000, help="port on 127.0.0.1 (default: %(default)s)")
    args = parser.parse_args()

    complete = load(args.directory)
    # The weights are mapped, and are read on first use. This call keeps that wait from the first client.
    complete("Hello")

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            text = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode(errors="replace")
            if not text:
                self.send_error(400, "The body must hold a text")
                return
            answer = complete(text)
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; charset=utf-8")
            self.end_headers()
            self.wfile.write(f"{answer}\n".encode())

    with http.server.HTTPServer(("127.0.0.1", args.port), Handler) as server:
        print(f"serving {args.directory} on port {args.port}", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main()
