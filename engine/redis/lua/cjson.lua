-- The library `cjson` of scripts: `encode`, `decode` and `null`, with the defaults of Redis.

local char, concat, floor, format = string.char, table.concat, math.floor, string.format
local DEPTH_MAX = 1000
local null = newproxy()

-- Level 0 adds no position: the error reply has the line of the script.
local function fail(...)
  error(format(...), 0)
end

-- Encoding ---------------------------------------------------------------------------------------

local UNESCAPED = {
  ['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t",
}
local ESCAPED = {["\127"] = "\\u007f"}
for code = 0, 31 do ESCAPED[char(code)] = format("\\u%04x", code) end
for letter, character in pairs(UNESCAPED) do ESCAPED[character] = "\\" .. letter end

local function quote(text)
  return '"' .. text:gsub('[%c"\\/]', ESCAPED) .. '"'
end

local function number_text(number)
  if number ~= number or math.abs(number) == math.huge then
    fail("Cannot serialise number: must not be NaN or Inf")
  end
  return format("%.14g", number)
end

-- Return the highest index of a table that is an array, otherwise 0.
local function array_length(value)
  local highest, count = 0, 0
  for key in pairs(value) do
    if type(key) ~= "number" or key < 1 or key ~= floor(key) then return 0 end
    highest, count = math.max(highest, key), count + 1
  end
  if highest > 10 and highest > 2 * count then
    fail("Cannot serialise table: excessively sparse array")
  end
  return highest
end

local function encode(value, depth)
  local kind = type(value)
  if kind == "string" then return quote(value) end
  if kind == "number" then return number_text(value) end
  if kind == "boolean" then return tostring(value) end
  if value == nil or value == null then return "null" end
  if kind ~= "table" then fail("Cannot serialise %s: type not supported", kind) end
  if depth > DEPTH_MAX then fail("Cannot serialise, excessive nesting (%d)", depth) end
  local items, length = {}, array_length(value)
  if length > 0 then
    for index = 1, length do items[index] = encode(rawget(value, index), depth + 1) end
    return "[" .. concat(items, ",") .. "]"
  end
  for key, item in pairs(value) do
    if type(key) ~= "string" and type(key) ~= "number" then
      fail("Cannot serialise %s: table key must be a number or string", type(key))
    end
    local name = type(key) == "number" and number_text(key) or key
    items[#items + 1] = quote(name) .. ":" .. encode(item, depth + 1)
  end
  return "{" .. concat(items, ",") .. "}"
end

-- Decoding: functions take the text and a position, and return a value and the position after it.

local LITERALS = {["true"] = true, ["false"] = false, null = null}
local TOKENS = {
  [""] = "T_END", ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN",
  ["]"] = "T_ARR_END", [":"] = "T_COLON", [","] = "T_COMMA", ['"'] = "T_STRING",
}

-- Return the next character that is not white space, and its position.
local function peek(text, at)
  at = text:find("[^ \t\r\n]", at) or #text + 1
  return text:sub(at, at), at
end

local function unexpected(expected, text, at, found)
  found = found or TOKENS[text:sub(at, at)] or text:find("^%-?%d", at) and "T_NUMBER"
  fail("Expected %s but found %s at character %d", expected, found or "invalid token", at)
end

local function utf8(code)
  if code < 0x80 then return char(code) end
  local tail, first_max = "", 0x40
  repeat
    tail, code, first_max = char(0x80 + code % 0x40) .. tail, floor(code / 0x40), first_max / 2
  until code < first_max
  return char(0x100 - 2 * first_max + code) .. tail
end

local function decode_escape(text, at)
  local letter = text:sub(at + 1, at + 1)
  if UNESCAPED[letter] then return UNESCAPED[letter], at + 2 end
  if letter ~= "u" then unexpected("value", text, at, "invalid escape code") end
  local code = tonumber(text:match("^%x%x%x%x", at + 2) or "", 16)
  if code and (code < 0xD800 or code > 0xDFFF) then return utf8(code), at + 6 end
  local low = tonumber(text:match("^\\u([dD][c-fC-F]%x%x)", at + 6) or "", 16)
  if not (code and code < 0xDC00 and low) then
    unexpected("value", text, at, "invalid unicode escape code")
  end
  return utf8(0x10000 + (code - 0xD800) * 0x400 + low - 0xDC00), at + 12
end

local function decode_string(text, at)
  local pieces = {}
  at = at + 1
  while true do
    local stop = text:find('["\\]', at)
    if not stop then unexpected("value", text, #text + 1, "unexpected end of string") end
    pieces[#pieces + 1] = text:sub(at, stop - 1)
    if text:sub(stop, stop) == '"' then return concat(pieces), stop + 1 end
    pieces[#pieces + 1], at = decode_escape(text, stop)
  end
end

local decode

local function decode_table(text, at, depth, is_object)
  if depth > DEPTH_MAX then
    fail("Found too many nested data structures (%d) at character %d", depth, at)
  end
  local result, closing = {}, is_object and "}" or "]"
  local found, key = nil, 0
  found, at = peek(text, at + 1)
  if found == closing then return result, at + 1 end
  while true do
    if is_object then
      found, at = peek(text, at)
      if found ~= '"' then unexpected("object key string", text, at) end
      key, at = decode_string(text, at)
      found, at = peek(text, at)
      if found ~= ":" then unexpected("colon", text, at) end
      at = at + 1
    else
      key = key + 1
    end
    result[key], at = decode(text, at, depth + 1)
    found, at = peek(text, at)
    if found == closing then return result, at + 1 end
    if found ~= "," then
      unexpected(is_object and "comma or object end" or "comma or array end", text, at)
    end
    at = at + 1
  end
end

function decode(text, from, depth)
  local first, at = peek(text, from)
  if first == '"' then return decode_string(text, at) end
  if first == "{" or first == "[" then return decode_table(text, at, depth, first == "{") end
  local word = text:match("^[%w.+-]*", at)
  local value = LITERALS[word]
  if value == nil then value = tonumber(word) end
  if value == nil then unexpected("value", text, at) end
  return value, at + #word
end

local cjson = {null = null}

function cjson.encode(value)
  return (encode(value, 1))
end

function cjson.decode(text)
  if type(text) ~= "string" and type(text) ~= "number" then
    fail("bad argument #1 to 'decode' (string expected, got %s)", type(text))
  end
  text = tostring(text)
  local value, after = decode(text, 1, 1)
  local rest, at = peek(text, after)
  if rest ~= "" then unexpected("the end", text, at) end
  return value
end

return cjson
