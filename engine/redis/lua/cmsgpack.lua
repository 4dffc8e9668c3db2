-- The library `cmsgpack` of scripts: MessagePack without the types bin and ext, as in Redis.

local byte, char, sub, format = string.byte, string.char, string.sub, string.format
local floor, frexp, ldexp, huge = math.floor, math.frexp, math.ldexp, math.huge
local concat, type, unpack = table.concat, type, unpack
local DEPTH_MAX = 16 -- deeper tables are packed as nil, which also ends cycles
local WORD, INT64_END = 2 ^ 32, 2 ^ 63

-- Raise an error with the line of the script, as a function in C does.
local getinfo = debug.getinfo
local function fail(...)
  local level = 2
  while getinfo(level, "S").source == "=cmsgpack" or getinfo(level, "S").what == "tail" do
    level = level + 1
  end
  error(format(...), level)
end

-- Packing ----------------------------------------------------------------------------------------

-- Return the lowest `count` bytes of an integer, in two's complement.
local function big_endian(number, count)
  if count == 1 then return char(number % 256) end
  return big_endian(floor(number / 256), count - 1) .. char(number % 256)
end

local function pack_integer(number)
  if number >= -32 and number < 128 then return char(number % 256) end
  local marker, count = number < 0 and 0xd0 or 0xcc, 1
  local magnitude = number < 0 and -2 * number - 1 or number
  while count < 8 and magnitude >= 256 ^ count do marker, count = marker + 1, count * 2 end
  return char(marker) .. big_endian(number, count)
end

-- Return the biased exponent and the fraction of a magnitude in a format of IEEE 754. The fraction
-- is not an integer, or the exponent is nil, if the format cannot hold it.
local function split_float(magnitude, fraction_bits, bias)
  if magnitude == huge then return 2 * bias + 1, 0 end
  local mantissa, exponent = frexp(magnitude)
  exponent = exponent - 1 + bias
  if exponent > 2 * bias then return nil end
  if exponent < 1 then return 0, ldexp(magnitude, bias - 1 + fraction_bits) end
  return exponent, ldexp(2 * mantissa - 1, fraction_bits)
end

local function pack_number(number)
  if number == floor(number) and number >= -INT64_END and number < INT64_END then
    return pack_integer(number)
  end
  if number ~= number then
    local is_negative = sub(tostring(number), 1, 1) == "-"
    return char(0xcb, is_negative and 0xff or 0x7f, 0xf8, 0, 0, 0, 0, 0, 0)
  end
  local sign, magnitude = number < 0 and 2 ^ 31 or 0, math.abs(number)
  local exponent, fraction = split_float(magnitude, 23, 127)
  if exponent and fraction == floor(fraction) then
    return "\202" .. big_endian(sign + exponent * 2 ^ 23 + fraction, 4)
  end
  exponent, fraction = split_float(magnitude, 52, 1023)
  local high = sign + exponent * 2 ^ 20 + floor(fraction / WORD)
  return "\203" .. big_endian(high, 4) .. big_endian(fraction, 4)
end

-- `marker` is that of a length of 16 bits, and the next one that of 32 bits.
local function long_header(marker, length)
  if length < 65536 then return char(marker) .. big_endian(length, 2) end
  return char(marker + 1) .. big_endian(length, 4)
end

local function string_header(length)
  if length < 32 then return char(0xa0 + length) end
  return length < 256 and char(0xd9, length) or long_header(0xda, length)
end

-- Return the number of keys of a table, and whether they are the integers from 1 to that number.
local function count_keys(value)
  local count, highest = 0, 0
  for key in pairs(value) do
    count = count + 1
    if type(key) ~= "number" or key < 1 or key ~= floor(key) then
      highest = huge
    elseif key > highest then
      highest = key
    end
  end
  return count, highest == count
end

local function append(parts, value, depth)
  local kind = type(value)
  if kind == "string" then
    parts[#parts + 1] = string_header(#value)
    parts[#parts + 1] = value
  elseif kind == "number" then
    parts[#parts + 1] = pack_number(value)
  elseif kind == "boolean" then
    parts[#parts + 1] = value and "\195" or "\194"
  elseif kind ~= "table" or depth == DEPTH_MAX then
    parts[#parts + 1] = "\192"
  else
    local count, is_array = count_keys(value)
    if is_array then
      parts[#parts + 1] = count < 16 and char(0x90 + count) or long_header(0xdc, count)
      for index = 1, count do append(parts, value[index], depth + 1) end
    else
      parts[#parts + 1] = count < 16 and char(0x80 + count) or long_header(0xde, count)
      for key, item in pairs(value) do
        append(parts, key, depth + 1)
        append(parts, item, depth + 1)
      end
    end
  end
end

-- Unpacking: functions take the text and a position, and return a value and the position after it.

local function read_unsigned(text, at, count)
  local first, second, third, fourth = byte(text, at, at + count - 1)
  if at + count - 1 > #text then fail("Missing bytes in input.") end
  if count == 1 then return first, at + 1 end
  if count == 2 then return first * 256 + second, at + 2 end
  return ((first * 256 + second) * 256 + third) * 256 + fourth, at + 4
end

local function read_signed(text, at, count)
  if count == 8 then
    return read_signed(text, at, 4) * WORD + read_unsigned(text, at + 4, 4), at + 8
  end
  local number, range = read_unsigned(text, at, count), 256 ^ count
  return 2 * number >= range and number - range or number, at + count
end

local function read_float(text, at, count)
  local high, high_bits, bias = read_unsigned(text, at, 4), 23, 127
  if count == 8 then high_bits, bias = 20, 1023 end
  local sign = high >= 2 ^ 31 and -1 or 1
  local scaled = high % 2 ^ 31 / 2 ^ high_bits
  local exponent = floor(scaled)
  local fraction = scaled - exponent
  if count == 8 then fraction = fraction + read_unsigned(text, at + 4, 4) / 2 ^ 52 end
  if exponent == 0 then return sign * ldexp(fraction, 1 - bias), at + count end
  if exponent <= 2 * bias then return sign * ldexp(1 + fraction, exponent - bias), at + count end
  if fraction == 0 then return sign * huge, at + count end
  return tonumber(sign < 0 and "-nan" or "nan"), at + count
end

local read

local function read_string(text, at, length)
  local after = at + length
  if after - 1 > #text then fail("Missing bytes in input.") end
  return sub(text, at, after - 1), after
end

local function read_array(text, at, length)
  local array = {}
  for index = 1, length do array[index], at = read(text, at) end
  return array, at
end

local function read_map(text, at, length)
  local map, key, value = {}, nil, nil
  for _ = 1, length do
    key, at = read(text, at)
    value, at = read(text, at)
    if key == nil then error("table index is nil", 0) end
    if key ~= key then error("table index is NaN", 0) end
    map[key] = value
  end
  return map, at
end

local function with_length(read_content)
  return function(text, at, count)
    local length, after = read_unsigned(text, at, count)
    return read_content(text, after, length)
  end
end

-- By marker: the function that reads what follows, and the number of bytes that it gets. Redis
-- reads an unsigned integer of 64 bits as a signed one.
local READERS, COUNTS = {}, {}
for _, row in ipairs({
  {0xca, read_float, 4, 8},
  {0xcc, read_unsigned, 1, 2, 4},
  {0xcf, read_signed, 8, 1, 2, 4, 8},
  {0xd9, with_length(read_string), 1, 2, 4},
  {0xdc, with_length(read_array), 2, 4},
  {0xde, with_length(read_map), 2, 4},
}) do
  for index = 3, #row do
    READERS[row[1] + index - 3], COUNTS[row[1] + index - 3] = row[2], row[index]
  end
end

function read(text, at)
  local marker = byte(text, at) or fail("Missing bytes in input.")
  if marker < 0x80 then return marker, at + 1 end
  if marker < 0x90 then return read_map(text, at + 1, marker - 0x80) end
  if marker < 0xa0 then return read_array(text, at + 1, marker - 0x90) end
  if marker < 0xc0 then return read_string(text, at + 1, marker - 0xa0) end
  if marker >= 0xe0 then return marker - 256, at + 1 end
  if marker == 0xc0 then return nil, at + 1 end
  if marker == 0xc2 or marker == 0xc3 then return marker == 0xc3, at + 1 end
  local reader = READERS[marker] or fail("Bad data format in input.")
  return reader(text, at + 1, COUNTS[marker])
end

-- The library ------------------------------------------------------------------------------------

local function bad_argument(name, position, expected, ...)
  local got = select("#", ...) < position and "no value" or type((select(position, ...)))
  fail("bad argument #%d to '%s' (%s expected, got %s)", position, name, expected, got)
end

local function text_argument(name, ...)
  local text = ...
  if type(text) == "string" then return text end
  return type(text) == "number" and text .. "" or bad_argument(name, 1, "string", ...)
end

local function integer_argument(name, position, default, ...)
  local value = select(position, ...)
  if value == nil and default then return default end
  return (math.modf(tonumber(value) or bad_argument(name, position, "number", ...)))
end

-- Return all values if `limit` and `offset` are 0. Otherwise return the offset of the next value,
-- or -1 at the end, and up to `limit` values.
local function read_values(text, limit, offset)
  if offset < 0 or limit < 0 then
    fail("Invalid request to unpack with offset of %d and limit of %d.", offset, #text)
  elseif offset > #text then
    fail("Start offset %d greater than input length %d.", offset, #text)
  end
  local reads_all, values, count, at = limit == 0 and offset == 0, {}, 0, offset + 1
  while at <= #text and (reads_all or count < limit) do
    count = count + 1
    values[count], at = read(text, at)
  end
  if reads_all then return unpack(values, 1, count) end
  return at > #text and -1 or at - 1, unpack(values, 1, count)
end

local cmsgpack = {}

function cmsgpack.pack(...)
  local count, values, parts = select("#", ...), {...}, {}
  if count == 0 then fail("bad argument #0 to 'pack' (MessagePack pack needs input.)") end
  for index = 1, count do append(parts, values[index], 0) end
  return concat(parts)
end

function cmsgpack.unpack(...)
  return read_values(text_argument("unpack", ...), 0, 0)
end

function cmsgpack.unpack_one(...)
  local offset = integer_argument("unpack_one", 2, 0, ...)
  return read_values(text_argument("unpack_one", ...), 1, offset)
end

function cmsgpack.unpack_limit(...)
  local limit = integer_argument("unpack_limit", 2, nil, ...)
  local offset = integer_argument("unpack_limit", 3, 0, ...)
  return read_values(text_argument("unpack_limit", ...), limit, offset)
end

return cmsgpack
