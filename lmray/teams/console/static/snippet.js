// Client code for a model. Names and inputs are quoted, so that pasting it runs nothing that they hold.

import { code, fill, h } from "./dom.js";

const quoteShell = (text) => `'${text.replaceAll("'", "'\\''")}'`;
const literal = JSON.stringify;  // strings and lists of messages are valid in Python as well

const LANGUAGES = {
  Python: ({ url, model, messages, hasKeys }) => `${hasKeys ? "import os\n" : ""}from openai import OpenAI

client = OpenAI(base_url=${literal(url)}, api_key=${hasKeys ? 'os.environ["LMRAY_API_KEY"]' : '"unused"'})
response = client.chat.completions.create(
    model=${literal(model)},
    messages=${literal(messages)},
)
print(response.choices[0].message.content)`,
  curl: ({ url, model, messages, hasKeys }) => [
    `curl ${quoteShell(`${url}/chat/completions`)}`,
    "-H 'Content-Type: application/json'",
    ...(hasKeys ? ['-H "Authorization: Bearer $LMRAY_API_KEY"'] : []),
    `-d ${quoteShell(literal({ model, messages }))}`,
  ].join(" \\\n  "),
  JavaScript: ({ url, model, messages, hasKeys }) => `import OpenAI from "openai";

const client = new OpenAI({ baseURL: ${literal(url)}, apiKey: ${hasKeys ? "process.env.LMRAY_API_KEY" : '"unused"'} });
const response = await client.chat.completions.create({
  model: ${literal(model)},
  messages: ${literal(messages)},
});
console.log(response.choices[0].message.content);`,
};

export function snippet(model, messages, hasKeys) {
  const node = h("section.stack.tight"), url = new URL("../v1", location.href).href;
  function show(language) {
    const button = (name) => h("button.small", {
      type: "button", "data-key": name, "aria-pressed": String(name === language), onclick: () => show(name),
    }, name);
    return fill(node,
      h("div.row", h("h2", "Call it from your code"), h("div.actions", Object.keys(LANGUAGES).map(button))),
      code(LANGUAGES[language]({ url, model, messages, hasKeys }), "Client snippet"));
  }
  return show("Python");
}
