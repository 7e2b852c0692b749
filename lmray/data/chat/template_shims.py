"""Jinja preambles that rewrite turns a chat template does not support; all other turns pass through unchanged.

Their text is hashed into run keys and saved with models, so it must not change.
"""

REASONING = """\
{%- set room = namespace(turns=[]) %}
{%- for message in messages %}
{%- if message['role'] == 'assistant' and message['reasoning_content'] %}
{%- set text = '<think>\\n' + message['reasoning_content'] + '\\n</think>\\n\\n' + (message['content'] or '') %}
{%- if message['tool_calls'] %}
{%- set room.turns = room.turns + [{'role': 'assistant', 'content': text, 'tool_calls': message['tool_calls']}] %}
{%- else %}
{%- set room.turns = room.turns + [{'role': 'assistant', 'content': text}] %}
{%- endif %}
{%- else %}
{%- set room.turns = room.turns + [message] %}
{%- endif %}
{%- endfor %}
{%- set messages = room.turns %}
"""
TOOLS = """\
{%- set room = namespace(turns=[], text='') %}
{%- if tools %}
{%- if messages[0]['role'] == 'system' %}
{%- set room.text = messages[0]['content'] + '\\n\\n' %}
{%- endif %}
{%- set room.text = room.text + '# Tools\\n\\nYou may call one or more functions to assist with the user query.\\n\\n\
You are provided with function signatures within <tools></tools> XML tags:\\n<tools>' %}
{%- for tool in tools %}
{%- set room.text = room.text + '\\n' + (tool | tojson) %}
{%- endfor %}
{%- set room.text = room.text + '\\n</tools>\\n\\nFor each function call, return a json object with function name and \
arguments within <tool_call></tool_call> XML tags:\\n<tool_call>\\n{"name": <function-name>, "arguments": \
<args-json-object>}\\n</tool_call>' %}
{%- set room.turns = [{'role': 'system', 'content': room.text}] %}
{%- endif %}
{%- for message in messages %}
{%- if message['role'] == 'tool' %}
{%- set text = '<tool_response>\\n' + message['content'] + '\\n</tool_response>' %}
{%- if loop.first or messages[loop.index0 - 1]['role'] != 'tool' %}
{%- set room.turns = room.turns + [{'role': 'user', 'content': text}] %}
{%- else %}
{%- set text = room.turns[-1]['content'] + '\\n' + text %}
{%- set room.turns = room.turns[:-1] + [{'role': 'user', 'content': text}] %}
{%- endif %}
{%- elif message['role'] == 'assistant' and message['tool_calls'] %}
{%- set room.text = message['content'] or '' %}
{%- for call in message['tool_calls'] %}
{%- set function = call['function'] or call %}
{%- set given = function['arguments'] if function['arguments'] is string else function['arguments'] | tojson %}
{%- set room.text = room.text + ('\\n' if room.text else '') + '<tool_call>\\n{"name": ' + (function['name'] | tojson) \
+ ', "arguments": ' + given + '}\\n</tool_call>' %}
{%- endfor %}
{%- set room.turns = room.turns + [{'role': 'assistant', 'content': room.text}] %}
{%- elif not (tools and loop.first and message['role'] == 'system') %}
{%- set room.turns = room.turns + [message] %}
{%- endif %}
{%- endfor %}
{%- set messages = room.turns %}
"""
SYSTEM = """\
{%- if messages[0]['role'] == 'system' and messages[1] and messages[1]['role'] == 'user' %}
{%- set text = messages[0]['content'] + '\\n\\n' + messages[1]['content'] %}
{%- set messages = [{'role': 'user', 'content': text}] + messages[2:] %}
{%- endif %}
"""
PREAMBLES = (REASONING, TOOLS, SYSTEM)
"""The shims, in order of application: a later one may rewrite the output of an earlier one."""
