-- Globals of scripts, and the conversions between Lua values and replies; see sandbox.py.
-- Returns the functions `compile` and `run`. Scripts never receive the Python functions.

local request, limit_memory, REPLY_BYTES_MAX, REPLY_DEPTH_MAX, cjson_source, bit_source,
  cmsgpack_source = ...

local SOURCE = "@user_script"
local STACK_WORDS_MAX = 1000 -- of a command that is passed on Lua's stack, which is limited
local concat, format, getinfo = table.concat, string.format, debug.getinfo
local find, sub = string.find, string.sub

local protocol -- of the replies that `redis.call` returns: 2 or 3
local aborted -- why the script must end without an effect, even inside `pcall`

local function abort(reason)
  aborted = reason
  error(reason, 0)
end

local function send_request(...)
  local ok, response, is_unlimited = pcall(request, ...)
  if (is_unlimited or not ok) and not pcall(limit_memory) then abort("memory") end
  if not ok then abort("memory") end
  if not response then abort("interrupted") end
  return response
end

-- Return the value of the reply that begins at a position of a text, and the position behind it.
local function decode(text, at)
  local line_end = find(text, "\r\n", at, true)
  local marker, line = sub(text, at, at), sub(text, at + 1, line_end - 1)
  at = line_end + 2
  if marker == ":" then return tonumber(line), at end
  if marker == "+" then return {ok = line}, at end
  if marker == "-" then return {err = line}, at end
  if marker == "," then return {double = tonumber(line)}, at end
  if marker == "_" then return nil, at end
  local count = tonumber(line)
  if count < 0 then return false, at end
  if marker == "$" then return sub(text, at, at + count - 1), at + count + 2 end
  local items, key = {}, nil
  for index = 1, count do
    if marker == "*" then key = index else key, at = decode(text, at) end
    if marker == "~" then items[key] = true else items[key], at = decode(text, at) end
  end
  if marker == "*" then return items, at end
  return {[marker == "~" and "set" or "map"] = items}, at
end

-- The library `redis` ----------------------------------------------------------------------------

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x070000,
}

local function fail(message)
  error({err = "ERR " .. message})
end

-- Return the reply to a command, and whether it is an error.
local function run_command(...)
  local count, words = select("#", ...), {...}
  if count == 0 then
    return {err = "ERR Please specify at least one argument for this redis lib call"}, true
  end
  for index = 1, count do
    local word = words[index]
    if type(word) == "number" then
      words[index] = format("%.17g", word)
    elseif type(word) ~= "string" then
      return {err = "ERR Lua redis lib command arguments must be strings or integers"}, true
    end
  end
  local reply
  if count > STACK_WORDS_MAX then
    reply = send_request("long call", protocol, words)
  else
    reply = send_request("call", protocol, unpack(words, 1, count))
  end
  return (decode(reply, 1)), sub(reply, 1, 1) == "-"
end

function redis.call(...)
  local reply, failed = run_command(...)
  if failed then error(reply) end
  return reply
end

function redis.pcall(...)
  return (run_command(...))
end

local function is_one_string(...)
  return select("#", ...) == 1 and type((...)) == "string"
end

function redis.status_reply(...)
  if not is_one_string(...) then return {err = "ERR wrong number or type of arguments"} end
  return {ok = (...)}
end

function redis.error_reply(...)
  if not is_one_string(...) then return {err = "ERR wrong number or type of arguments"} end
  local text = (...):gsub("^%-", ""):gsub("[\r\n]+$", "")
  if not text:find(" ", 1, true) then text = "ERR " .. text end
  return {err = text}
end

local function text_of(value)
  return (type(value) == "string" or type(value) == "number") and value .. "" or nil
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then fail("wrong number of arguments") end
  return (send_request("sha1hex", text_of((...)) or ""))
end

function redis.log(level, ...)
  if select("#", ...) == 0 then fail("redis.log() requires two arguments or more.") end
  level = tonumber(level) or fail("First argument must be a number (log level).")
  if level < redis.LOG_DEBUG or level > redis.LOG_WARNING then fail("Invalid debug level.") end
  if level < redis.LOG_NOTICE then return end
  local words, values = {}, {...}
  for index = 1, select("#", ...) do words[#words + 1] = text_of(values[index]) end
  send_request("log", concat(words, " "))
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then fail("redis.setresp() requires one argument.") end
  local version = tonumber((...))
  if version ~= 2 and version ~= 3 then fail("RESP version must be 2 or 3.") end
  protocol = version
end

function redis.replicate_commands()
  return true
end

function redis.set_repl(flags)
  if flags ~= redis.REPL_ALL then fail("all effects of a script are replicated: use REPL_ALL") end
end

-- Globals ----------------------------------------------------------------------------------------

local function pass_abort(...)
  if aborted then error(aborted, 0) end
  return ...
end

-- As in Redis, `pcall` returns the text of an error reply instead of its table.
local function error_as_text(ok, ...)
  local problem = ...
  if not ok and type(problem) == "table" and type(rawget(problem, "err")) == "string" then
    return false, problem.err
  end
  return ok, ...
end

local globals = {
  _VERSION = _VERSION, assert = assert, error = error, getmetatable = getmetatable,
  ipairs = ipairs, next = next, pairs = pairs, rawequal = rawequal, rawget = rawget,
  rawset = rawset, select = select, tonumber = tonumber, tostring = tostring, type = type,
}

function globals.pcall(...)
  return error_as_text(pass_abort(pcall(...)))
end

function globals.xpcall(...)
  return pass_abort(xpcall(...))
end

-- Lua 5.1 computes the number of results with an integer that can overflow.
local unpack = unpack
function globals.unpack(list, first, last)
  if first == nil and last == nil then return unpack(list) end -- leaves more of the stack
  local from, to = tonumber(first) or 1, tonumber(last) or 1
  if not (math.abs(from) < 2 ^ 30 and math.abs(to) < 2 ^ 30) then
    error("too many results to unpack", 2)
  end
  return unpack(list, first, last)
end

string.dump = nil
getmetatable("").__metatable = false

local function refuse_change()
  error("Attempt to modify a readonly table", 2)
end

local function read_only(contents)
  return {__index = contents, __newindex = refuse_change, __metatable = false}
end

function globals.setmetatable(value, ...)
  local metatable = type(value) == "table" and debug.getmetatable(value)
  if metatable and rawget(metatable, "__newindex") == refuse_change then
    error("Attempt to modify a readonly table", 2)
  end
  return setmetatable(value, ...)
end

local NO_FIELDS = read_only({})

local libraries = {
  redis = read_only(redis), string = read_only(string), table = read_only(table),
  math = read_only(math), cjson = read_only(assert(loadstring(cjson_source, "=cjson"))()),
  bit = read_only(assert(loadstring(bit_source, "=bit"))()),
  cmsgpack = read_only(assert(loadstring(cmsgpack_source, "=cmsgpack"))()),
}

setmetatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})
local inherits_globals = {__index = globals}

-- Return the globals for one run. A script can reach only empty tables that are made here, so even
-- `rawset` and `table.insert` leave nothing behind for the next one.
local function new_environment(keys, argv)
  local visible = {KEYS = keys, ARGV = argv}
  for name, metatable in pairs(libraries) do visible[name] = setmetatable({}, metatable) end
  local metatable = read_only(setmetatable(visible, inherits_globals))
  metatable.__metatable = setmetatable({}, NO_FIELDS)
  visible._G = setmetatable({}, metatable)
  return visible._G
end

-- Replies ----------------------------------------------------------------------------------------

local parts, size, resp3 -- of the reply that is being encoded

local function emit(text)
  size = size + #text
  if size > REPLY_BYTES_MAX then abort("size") end
  parts[#parts + 1] = text
end

local function emit_bulk(text, marker)
  emit((marker or "$") .. #text .. "\r\n")
  emit(text)
  emit("\r\n")
end

local function one_line(text)
  return (text:gsub("%z.*", ""):gsub("[\r\n]", " "))
end

-- Emit a type of RESP3 that is a bulk string in RESP2.
local function emit_line_or_bulk(marker, text)
  if resp3 then emit(marker .. text .. "\r\n") else emit_bulk(text) end
end

local function field(value, name, kind)
  local found = rawget(value, name)
  return type(found) == kind and found or nil
end

local emit_value

local function emit_entries(entries, with_values, depth)
  local count = 0
  for _ in pairs(entries) do count = count + 1 end
  if resp3 then
    emit((with_values and "%" or "~") .. count .. "\r\n")
  else
    emit("*" .. (with_values and 2 * count or count) .. "\r\n")
  end
  for key, value in pairs(entries) do
    emit_value(key, depth)
    if with_values then emit_value(value, depth) end
  end
end

local function emit_table(value, depth)
  if depth > REPLY_DEPTH_MAX then abort("depth") end
  local verbatim = field(value, "verbatim_string", "table") or {}
  if field(value, "err", "string") then
    emit("-" .. one_line(value.err) .. "\r\n")
  elseif field(value, "ok", "string") then
    emit("+" .. one_line(value.ok) .. "\r\n")
  elseif field(value, "double", "number") then
    emit_line_or_bulk(",", format("%.17g", value.double))
  elseif field(value, "big_number", "string") then
    emit_line_or_bulk("(", one_line(value.big_number))
  elseif field(verbatim, "format", "string") and field(verbatim, "string", "string") then
    local prefix = resp3 and (verbatim.format .. "   "):sub(1, 3) .. ":" or ""
    emit_bulk(prefix .. verbatim.string, resp3 and "=")
  elseif field(value, "map", "table") then
    emit_entries(value.map, true, depth)
  elseif field(value, "set", "table") then
    emit_entries(value.set, false, depth)
  else
    local count = 0
    for index in ipairs(value) do count = index end
    emit("*" .. count .. "\r\n")
    for index = 1, count do emit_value(value[index], depth) end
  end
end

function emit_value(value, depth)
  local kind = type(value)
  if kind == "string" then
    emit_bulk(value)
  elseif kind == "number" then
    emit(format(":%d\r\n", value))
  elseif kind == "table" then
    emit_table(value, depth + 1)
  elseif kind == "boolean" and protocol == 3 and resp3 then
    emit(value and "#t\r\n" or "#f\r\n")
  elseif value == true or (value == false and protocol == 3) then
    emit(value and ":1\r\n" or ":0\r\n")
  else
    emit(resp3 and "_\r\n" or "$-1\r\n")
  end
end

local function encode(value)
  parts, size = {}, 0
  emit_value(value, 0)
  return concat(parts)
end

-- Running ----------------------------------------------------------------------------------------

local line -- of the script, where it has failed

local function trace_line(_, number)
  if getinfo(2, "S").source == SOURCE then line = number end
end

-- Return an error as a table with its text, and set `line` unless a tail call has replaced it.
local function on_error(problem)
  for level = 2, 20 do
    local frame = getinfo(level, "Sl")
    if not frame or frame.what == "tail" then break end
    if frame.source == SOURCE then
      line = frame.currentline
      break
    end
  end
  if type(problem) ~= "table" then return {"ERR " .. tostring(problem)} end
  return {field(problem, "err", "string") or "ERR unknown error"}
end

-- Return the function of a script, or nil and the error.
local function compile(text)
  if text:byte(1) == 27 then return nil, "user_script:1: precompiled code is not allowed" end
  local script, problem = loadstring(text, SOURCE)
  return script, problem
end

-- Return the encoded reply of a script, or nil and the reason why there is none.
local function run(script, digest, keys, argv, client_resp3, seed, trace)
  protocol, aborted, line, resp3 = 2, nil, nil, client_resp3
  math.randomseed(seed)
  setfenv(script, new_environment(keys, argv))
  if trace then debug.sethook(trace_line, "l") end
  local ok, result = xpcall(script, on_error)
  if trace then debug.sethook() end
  if aborted then return nil, aborted end
  if not ok then
    -- Lua does not call `on_error` when memory or the stack is exhausted.
    if result == "not enough memory" then return nil, "memory" end
    if not line and not trace then return nil, "line" end
    local text = one_line(type(result) == "table" and result[1] or "ERR " .. tostring(result))
    result = {err = text .. format(" script: %s, on %s:%d.", digest, SOURCE, line or 0)}
  end
  ok, result = pcall(encode, result)
  parts = nil
  if not ok then return nil, aborted or "memory" end
  return result, nil
end

return compile, run
